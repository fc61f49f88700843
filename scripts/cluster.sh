#!/usr/bin/env bash
# Builds, and serves a cluster of three members on loopback with their data in folders that stay: CONCLAVE_DATA-1 to -3,
# by default ./data-1 to ./data-3. Ctrl-C stops all of them.
#
# Client ports are CONCLAVE_PORT, +10 and +20 (by default 2379, 2389, 2399), peer ports one above each. DNS ports
# are CONCLAVE_DNS_PORT, +10 and +20 (by default from 8600). More flags go to every member.
set -euo pipefail
cd "$(dirname "$0")/.."
conclave=${CONCLAVE_BIN:-$(PROFILE=dev scripts/build.sh)}
data=${CONCLAVE_DATA:-$PWD/data}
port=${CONCLAVE_PORT:-2379}
dns_port=${CONCLAVE_DNS_PORT:-8600}
# The server would warn about variables that only the scripts know.
unset CONCLAVE_{BIN,CACHE,DATA,DNS_PORT,PORT,ROCKSDB}

client() { echo "http://127.0.0.1:$((port + 10 * ($1 - 1)))"; }
peer() { echo "http://127.0.0.1:$((port + 10 * ($1 - 1) + 1))"; }
members=m1=$(peer 1),m2=$(peer 2),m3=$(peer 3)
endpoints=$(client 1),$(client 2),$(client 3)

pids=()
stop() {
  # Together: one after the other, the last would wait in vain for a quorum.
  [ ${#pids[@]} = 0 ] || kill -TERM "${pids[@]}" 2>/dev/null || true
  wait
}
trap stop EXIT
# Without this, Bash drops a Ctrl-C that arrives just as a command ends.
trap 'exit 130' INT

mkdir -p "$(dirname "$data")"
# A second start would overwrite the logs of the running members.
exec 9>>"$data-1.log"
flock --nonblock 9 || { echo "A cluster with its data in $data-1 to $data-3 is already running." >&2 && exit 1; }

dns=()
for n in 1 2 3; do
  own_port=$((dns_port + 10 * (n - 1)))
  # The state of a bound UDP socket is 07, and that of a TCP listener 0A.
  if grep -qsE "^ *[0-9]+: [0-9A-F]+:$(printf %04X "$own_port") [0-9A-F:]+ (07|0A) " /proc/net/{tcp,udp}{,6}; then
    echo "Port $own_port is in use, so m$n serves no DNS. Set CONCLAVE_DNS_PORT to choose other ports." >&2
  else
    dns[n]=127.0.0.1:$own_port
  fi
  # A second signal ends a member at once, so Ctrl-C must reach it only through `stop`. It still ends with this script.
  setsid setpriv --pdeathsig=TERM "$conclave" --name=m$n --data-dir="$data-$n" ${dns[n]:+"--listen-dns=${dns[n]}"} \
    --listen-client-urls="$(client $n)" --advertise-client-urls="$(client $n)" \
    --listen-peer-urls="$(peer $n)" --initial-advertise-peer-urls="$(peer $n)" \
    --initial-cluster="$members" --log-format=console "$@" 2>"$data-$n.log" &
  pids[n]=$!
done

# The logs go to files, so that the instructions stay in view. A member that cannot start must still be noticed.
for _ in {1..100}; do
  sleep 0.1
  for n in 1 2 3; do
    kill -0 "${pids[n]}" 2>/dev/null || { echo "m$n did not start:" && tail -n 5 "$data-$n.log" && exit 1; } >&2
  done
  mapfile -t unready < <(grep -L 'ready to serve client requests' "$data"-[123].log)
  ((${#unready[@]})) || break
done

cat >&2 <<TEXT

Three members serve clients on $endpoints, data in $data-1 to $data-3; Ctrl-C stops them.
In another terminal:
    export PATH=$(printf %q "$(realpath "$(dirname "$conclave")")"):\$PATH
    export ETCDCTL_ENDPOINTS=$endpoints
    conclavectl put greeting hello
    conclavectl status
    kill -9 ${pids[1]}    # the first member; the others go on. Bring it back with:
    $(printf %q "$conclave") --name=m1 --data-dir=$(printf %q "$data-1") --listen-client-urls=$(client 1) --advertise-client-urls=$(client 1) --listen-peer-urls=$(peer 1) ${dns[1]:+--listen-dns=${dns[1]}}

Web console: $(client 1)/ui/
DNS: ${dns[*]:-none}
Logs: tail -f $(printf %q "$data")-?.log

TEXT
for log in "${unready[@]}"; do echo "Warning: $log does not say yet that its member is ready." >&2; done

# One that ends is no reason to stop the others: that is what a cluster is for.
while ((${#pids[@]})); do
  # Bash would report a killed member with a line of this script.
  wait -n 2>/dev/null || true
  for n in "${!pids[@]}"; do
    if ! kill -0 "${pids[n]}" 2>/dev/null; then
      echo "m$n has ended. Its log is $data-$n.log." >&2
      unset 'pids[n]'
    fi
  done
done
exit 1
