-- The chunks that the server has used most: together at most twice `shared_buffers`, and at most $1 of them. A chunk is
-- a power of two of at least 16 blocks, so that it lies within one file.
WITH server AS (
    SELECT buffers, segment_blocks,
        LEAST(GREATEST(16, 2 ^ pg_catalog.ceil(pg_catalog.log(2, 2.0 * buffers / $1))), 8192)::int8 AS chunk_blocks
    FROM (SELECT (SELECT setting::int8 FROM pg_catalog.pg_settings WHERE name = 'shared_buffers') AS buffers,
        (SELECT setting::int8 FROM pg_catalog.pg_settings WHERE name = 'segment_size') AS segment_blocks) settings
), chunks AS (
    SELECT b.tablespace, b.database, b.relfilenode, b.block / s.segment_blocks AS segment,
        b.block % s.segment_blocks / s.chunk_blocks AS chunk
    FROM server s, pg_temp.pgherd_buffers() b (id int4, relfilenode oid, tablespace oid, database oid, fork int2,
        block int8, is_dirty bool, uses int2, pins int4)
    WHERE b.fork = 0
    GROUP BY 1, 2, 3, 4, 5
    ORDER BY pg_catalog.sum(b.uses + 1) DESC
    LIMIT (SELECT LEAST(2 * buffers / chunk_blocks, $1) FROM server)
), files AS (
    SELECT tablespace::int8, database::int8, relfilenode::int8, segment,
        pg_catalog.array_agg(chunk ORDER BY chunk) AS chunks
    FROM chunks GROUP BY 1, 2, 3, 4
)
SELECT pg_catalog.json_build_object(
    'chunk_bytes', chunk_blocks * pg_catalog.current_setting('block_size')::int8,
    'files', (SELECT COALESCE(pg_catalog.json_agg(files), '[]') FROM files))
FROM server
