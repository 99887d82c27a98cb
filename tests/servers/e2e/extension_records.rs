//! An extension writes WAL records of its own kind (`RegisterCustomRmgr`, since PostgreSQL 15). They can be replayed
//! only by a server that has loaded the extension.

use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::e2e::backup::{backups, count};
use crate::e2e::versions::programs;
use crate::support::harness::{AgentKind, Cluster, Store, stderr};
use crate::support::prerequisites::{cache, found_or_skip, program};

const LONG: Duration = Duration::from_secs(90);

const EXTENSION: &str = r#"
#include "postgres.h"
#include "fmgr.h"
#include "access/xlog.h"
#include "access/xloginsert.h"
#include "access/xlog_internal.h"
#include "miscadmin.h"
PG_MODULE_MAGIC;
static void redo(XLogReaderState *record) {}
static void desc(StringInfo text, XLogReaderState *record) {}
static const char *identify(uint8 info) { return "PING"; }
static const RmgrData kind = {.rm_name = "ping", .rm_redo = redo, .rm_desc = desc, .rm_identify = identify};
void _PG_init(void);
void _PG_init(void) {
    if (process_shared_preload_libraries_in_progress) RegisterCustomRmgr(RM_EXPERIMENTAL_ID, &kind);
}
PG_FUNCTION_INFO_V1(write_record);
Datum write_record(PG_FUNCTION_ARGS) {
    char data = 'x';
    XLogBeginInsert();
    XLogRegisterData(&data, 1);
    XLogInsert(RM_EXPERIMENTAL_ID, 0x10);
    PG_RETURN_VOID();
}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_wal_records_of_an_extension_is_restored() {
    let engine = Some(cache().join("pgbackrest")).filter(|path| path.exists());
    let engine = found_or_skip(engine, "pgBackRest for PostgreSQL 16", "pgbackrest; or run .ci/setup test");
    let (Some(postgresql), Some(engine), Some(compiler)) = (programs(16), engine, program("cc", "gcc")) else { return };
    let headers = postgresql.with_file_name("include").join("server");
    let Some(headers) = found_or_skip(
        Some(headers).filter(|path| path.exists()),
        "the headers of PostgreSQL 16",
        "postgresql-server-dev-16; or run .ci/setup test",
    ) else {
        return;
    };
    let mut cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd], json!({"ttl": 20, "loop_wait": 1}));
    cluster.write("records.c", EXTENSION);
    let library = cluster.path("records.so");
    let mut compile = Command::new(compiler);
    compile.args(["-shared", "-fPIC", "-I"]).arg(headers).arg("-o").arg(&library).arg(cluster.path("records.c"));
    let compiled = compile.output().unwrap();
    assert!(compiled.status.success(), "{}", stderr(&compiled));
    cluster.make_dir("repository");
    let repository = cluster.path("repository");
    cluster.reconfigure(0, |config| {
        config["postgresql"]["bin_dir"] = json!(postgresql);
        config["postgresql"]["parameters"]["shared_preload_libraries"] = json!(library);
        config["backup"] = json!({"engine": "pgbackrest", "program": engine, "repository": repository});
    });
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    cluster.until("the first backup", LONG, async || backups(&cluster, 0).await.len() == 1).await;

    let function = format!("CREATE FUNCTION write_record() RETURNS void LANGUAGE c AS '{}'", library.display());
    for statement in [&function, "SELECT write_record()", "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id"] {
        cluster.sql(0, statement).await.unwrap();
    }
    cluster.run_ctl(&["backup", "drill"]);
    cluster.run_ctl(&["restore-point", "before"]);
    cluster.sql(0, "INSERT INTO t VALUES (1001)").await.unwrap();
    cluster.run_ctl(&["restore", "e2e", "--to-name", "before", "--confirm", "e2e"]);
    cluster.until("the earlier rows", LONG, async || count(&cluster, 0).await == "1000").await;
    assert_eq!(cluster.count_in_log(0, "the WAL contains records of an extension"), 2, "the drill and the restore");
}
