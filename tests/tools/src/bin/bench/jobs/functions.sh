# shellcheck shell=bash
# Functions for the scripts in jobs.toml. Each system has its own directory, and sets those of these variables that it can:
#
#   SIZE, TIMES, N       the job's size, how often its script is repeated, and the number of this repetition
#   SERVER, CTL, UTL     conclave and twice conclavectl, or etcd, etcdctl and etcdutl
#   ENDPOINT, PIDS       the system's URL for clients, and its processes
#   PEER                 the address of the real Consul or ZooKeeper
#   KAZOO                a Python that has this client of ZooKeeper
#   SPARE, SPARE_PEER    free addresses for another server

# Fails unless each repetition has printed $1 lines that match $2.
expect() {
  local found
  found=$(grep -acE -- "$2" out || true)
  ((found == $1 * TIMES)) || { echo "$found lines match $2 instead of $1 × $TIMES: $(head -c 300 out)" >&2 && false; }
}

# Runs a command unless it has succeeded before.
once() {
  local marker="once $*"
  [[ -e ${marker//\//-} ]] || { "$@" && touch "${marker//\//-}"; }
}

# Waits until a command succeeds.
await() { until "$@"; do sleep 0.05; done; }

# Prints the first $1 lines that match $2 from a command that would not end, and stops it.
first() {
  exec 3< <(exec "${@:3}")
  grep -aE -m "$1" -- "$2" <&3
  exec 3<&-
  kill $! 2>/dev/null || true
  wait $! || true
}

call() { "$LOADS" --job="$1" --call="$2" --size="$SIZE" --endpoints="$ENDPOINT" <<<1 >/dev/null; }
field() { "$CTL" get "${@:2}" -w fields | sed -n "s/^\"$1\" : //p"; }
revision() { field Revision none; }
count() { field Count --prefix --count-only "$1"; }
compact() { "$CTL" compaction --physical "$(revision)"; }
expose() { "$CTL" service expose web --format=address; }
new_name() { echo "name-$$" >name; }
lines() { head -c $((SIZE * 75)) /dev/urandom | base64 -w 100; }

# Writes all keys again, and keeps the revision of their previous version in the file `old`.
overwrite() {
  revision >old
  call calls fill
}

# The word `old` stands for that revision.
list() { "$CTL" get --prefix bench/ ${1:+"--rev=$(<"$1")"}; }

# Only etcdctl leaves the file in the page cache, so both sides read it once.
snapshot() { once "$CTL" snapshot save kept.db && cksum kept.db; }
backup() { install -d -m 700 kept && once "$CTL" backup create --to=kept; }

# Runs a command that creates a data directory, starts a server on it, and prints its first read.
until_first_read() {
  local member=(--data-dir="restored-$$-$N" --name=m --initial-cluster="m=http://$SPARE_PEER")
  "$@" "${member[@]}" --initial-advertise-peer-urls="http://$SPARE_PEER" >&2
  "$SERVER" "${member[@]}" --{listen,initial-advertise}-peer-urls="http://$SPARE_PEER" \
    --{listen,advertise}-client-urls="http://$SPARE" 2>server.log &
  # etcdctl would pause for a second after a refused connection.
  until : 2>/dev/null <"/dev/tcp/${SPARE/://}" &&
    curl -sf "http://$SPARE/v3/kv/range" -d '{"key": "YmVuY2gv", "range_end": "YmVuY2gw", "limit": 1}'; do
    kill -0 $!
    sleep 0.005
  done
  echo
  kill -KILL $!
  wait $! || true
}

# Runs a mirror of bench/ to made/ until that has the last key.
until_mirrored() {
  local began mirror
  began=$(revision)
  "$CTL" make-mirror "$ENDPOINT" --prefix=bench/ --dest-prefix=made/ &
  mirror=$!
  first 1 '^PUT' "$CTL" watch --rev="$began" "made/$(printf %08d $((SIZE - 1)))"
  kill "$mirror"
  wait "$mirror" || true
}

take_turns() { for _ in $(seq "$1"); do "$CTL" lock past -- true; done; }

# A candidate exits with 75 when it has handed over, and then queues again. Its program ends with this script.
stand_by() { while "$CTL" lock leader -- tail --pid=$$ -f /dev/null || (($? == 75)); do :; done; }
has_standbys() { (($("$CTL" locks leader | grep -cw waits) == 2)); }

# Creates the file `holding` once it holds all locks.
hold_znode_locks() {
  "$KAZOO" - <<PYTHON
import pathlib, signal
from kazoo.client import KazooClient

client = KazooClient("$ZOOKEEPER")
client.start()
client.ensure_path("/leaders")
creations = []
for number in range($SIZE):
    creations.append(client.create_async(f"/leaders/{number}"))
    creations.append(client.create_async(f"/leaders/{number}/holder__lock__", ephemeral=True, sequence=True))
for creation in creations:
    creation.get()
pathlib.Path("holding").touch()
signal.pause()
PYTHON
}

loadgen() {
  "$LOADGEN" -endpoint="$ENDPOINT" -stat="/proc/$PIDS/stat" -keys="$SIZE" -value=200 -warmup=200ms -duration=700ms "$@"
}

zookeeper() { "$ZOOKEEPER_LOAD" load "$ZOOKEEPER" -pids="$PIDS" -duration=500ms -sessions=64 -workers=64 "$@"; }

# Gives Java's compiler time for every workload.
warm_up() {
  [[ -v PEER ]] || return 0
  local workload
  for workload in set multi get create children lock; do
    zookeeper -workload="$workload" -nodes=100 -duration=1500ms >/dev/null
  done
}

sql() { "$POSTGRES/psql" --no-psqlrc --quiet --tuples-only --no-align --command "$1"; }

# Prints the CPU time of PostgreSQL in ticks, once its sessions have ended and been added to their parent's.
postgres_ticks() {
  while pgrep -P "$PIDS" -f bench >/dev/null; do sleep 0.01; done
  sleep 0.1
  for pid in $PIDS $(pgrep -P "$PIDS"); do cat "/proc/$pid/stat" || true; done | awk '{ sum += $14 + $15 + $16 + $17 } END { print sum }'
}

# Lets $1 workers claim $2 jobs at a time with SKIP LOCKED, and complete them in a second durable write.
drain_postgres() {
  local turns=$(((SIZE + $1 * $2 - 1) / ($1 * $2))) ticks rate
  local jobs=$((turns * $1 * $2)) ready="SELECT id FROM jobs WHERE claimed_until IS NULL ORDER BY id LIMIT $2 FOR UPDATE SKIP LOCKED"
  local claim="UPDATE jobs SET attempts = attempts + 1, claimed_until = now() + interval '30 seconds' WHERE id"
  if (($2 == 1)); then
    printf '%s\n' "$claim = ($ready) RETURNING id, body \\gset" 'DELETE FROM jobs WHERE id = :id;'
  else
    printf '%s\n' "WITH claimed AS ($claim = ANY(ARRAY($ready)) RETURNING id, body)" \
      'SELECT array_agg(id) AS ids, array_agg(body) AS bodies FROM claimed \gset' 'DELETE FROM jobs WHERE id = ANY(:ids);'
  fi >job.sql
  sql "DROP TABLE IF EXISTS jobs;
    CREATE TABLE jobs (id bigserial PRIMARY KEY, body text, attempts int DEFAULT 0, claimed_until timestamptz);
    INSERT INTO jobs (body) SELECT repeat('x', 100) FROM generate_series(1, $jobs);
    CREATE INDEX ON jobs (id) WHERE claimed_until IS NULL;
    ANALYZE jobs"

  ticks=$(postgres_ticks)
  # This rate leaves out the time to connect, as Conclave's does.
  rate=$("$POSTGRES/pgbench" --no-vacuum --protocol=prepared --file=job.sql --client="$1" --transactions="$turns" |
    awk '/^tps/ { print $3 }')
  ticks=$(($(postgres_ticks) - ticks))
  (($(sql 'SELECT count(*) FROM jobs') == 0))
  printf '{"ops_per_s": %s, "server_cpu_us": %d, "errors": 0}' "$(awk "BEGIN { print $rate * $2 / $SIZE }")" \
    $((ticks * 10000 * SIZE / jobs))
}

fill_queue() {
  "$CTL" queue create "$1"
  lines | "$CTL" queue put "$1"
}

fill_topic() {
  "$CTL" topic create "$1"
  lines | "$CTL" topic append "$1" key
}

ready_jobs() { "$CTL" queue status "$1" | sed -E 's/^ready=([0-9]+) delayed=0 claimed=0 dead=0$/\1/'; }

add_users() {
  "$CTL" role add readers
  "$CTL" role grant-permission readers read --prefix bench/
  seq "$SIZE" | xargs -P 2 -I {} "$CTL" user add user-{} --no-password
}

enable_auth() {
  "$CTL" user add root:secret
  "$CTL" user grant-role root root
  "$CTL" auth enable
}
