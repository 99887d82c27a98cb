#!/bin/sh
# Runs PgBouncer with the text of SETTINGS, and lets it reload changed passwords and certificates.
# Arguments: a role and the file with its password, for each role.

# Like the agent, this ignores a byte order mark and the end of the line.
quoted() { sed '1s/^\xef\xbb\xbf//; s/\r$//; s/"/""/g; s/.*/"&"/; q'; }
users() {
  while [ $# -gt 0 ]; do
    printf '%s %s\n' "$(printf '%s\n' "$1" | quoted)" "$(quoted <"$2")"
    shift 2
  done
}
# Kubernetes gives these links another target when a secret changes.
version() { readlink /etc/pgherd-secrets/..data /etc/pgherd-tls/..data || true; }

loaded=$(version)
users "$@" >/tmp/users
printf '%s' "$SETTINGS" >/tmp/pgbouncer.ini
pgbouncer /tmp/pgbouncer.ini &
while sleep 1 && kill -0 $!; do
  if [ "$(version)" != "$loaded" ]; then
    loaded=$(version)
    users "$@" >/tmp/users.new
    mv /tmp/users.new /tmp/users
    kill -HUP $!
  fi
done
wait $!
