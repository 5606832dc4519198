# PostgreSQL with its data in this directory, under load, until the node loses power. ACKNOWLEDGED: file outside of the volume with a
# line for each commit that was answered.
set -eu
acknowledged=$1
PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
as() { setpriv --reuid postgres --regid postgres --clear-groups env HOME="$PWD" PGHOST="$socket" PGDATABASE=postgres "$@"; }
socket=/run/csv-test-pg; mkdir -p $socket; chown postgres . $socket
as initdb -A trust --wal-segsize=1 --no-locale -D data >/dev/null
# What a power cut leaves of other kinds of shared memory stays on the machine that the nodes share.
printf "dynamic_shared_memory_type=mmap\nlisten_addresses=''\nunix_socket_directories='%s'\nshared_buffers=16MB\nmax_wal_size=16MB\n" $socket >>data/postgresql.conf
as pg_ctl -w -s -D data -l log start
as pgbench -q -i -s 1 2>/dev/null
as psql -q -c 'create table answered(i int)'
as pgbench -n -c 4 -T 600 >/dev/null 2>&1 &
# The check compares sums of pgbench's history, so that must have a row before the power can be cut.
until [ "$(as psql -Atc 'select exists(select from pgbench_history)')" = t ]; do kill -0 $!; done
: >"$acknowledged"; chown postgres "$acknowledged"
for i in $(seq 100000); do printf 'insert into answered values(%s);\n\\! echo %s >>%s\n' $i $i "$acknowledged"; done |
    as psql -q -v ON_ERROR_STOP=1
