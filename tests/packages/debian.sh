#!/usr/bin/env bash
# The life of the Debian package in /mnt/current.deb, on a machine that may be spoilt (tests/packages/machine.sh).
set -euo pipefail
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
systemctl start systemd-journald
trap 'journalctl --no-pager --lines 40 --unit conclave --unit conclave-backup --unit conclave-consul-agent --output cat' EXIT
fail() {
  echo "$*"
  exit 1
}
property() { systemctl show --value --property "$1" conclave; }
# A value that was put before; the member may be about to come back.
until_read() {
  local end=$((SECONDS + 30))
  until [ "$(conclavectl get --print-value-only greeting 2>/dev/null)" = hello ]; do
    [ $SECONDS -lt $end ] || fail "what was put is not there after $1"
    sleep 0.2
  done
}

grep -qa 'control\.tar\.xz' /mnt/current.deb || fail "Debian 11 cannot unpack the package"
dpkg-deb --field /mnt/current.deb Depends | grep ca-certificates || fail "stores and issuers need the system's CAs"
dpkg --install /mnt/current.deb
systemd-analyze verify conclave.service conclave-backup.service conclave-consul-agent.service
[ "$(property ActiveState)" = inactive ] || fail "the package founded a cluster without being asked"

echo 'CONCLAVE_LISTEN_CONSUL_URLS=http://127.0.0.1:8501' >>/etc/default/conclave
# Done when the member said that it is ready.
systemctl enable --now conclave
conclavectl put greeting hello
until_read "a start"
[ "$(stat --format %U:%a /var/lib/conclave)" = conclave:700 ] || fail "others may read the data"
systemctl kill --kill-who=main --signal=KILL conclave
until_read "a kill"
[ "$(property NRestarts)" = 1 ]

systemctl enable --now conclave-backup
timeout 60 sh -c 'until [ -e /var/lib/conclave-backup/status.prom ]; do sleep 0.2; done' || fail "the schedule wrote no status"
conclavectl backup verify --from=/var/lib/conclave-backup
for settings in /etc/default/conclave{,-backup,-consul-agent}; do
  [ "$(stat --format %U:%a "$settings")" = root:600 ] || fail "others may read $settings"
done

define_service() {
  echo "service { name = \"$1\", port = 80, check { tcp = \"127.0.0.1:2379\", interval = \"1s\" } }" >"/etc/consul.d/$1.hcl"
}
until_passing() {
  timeout 30 sh -c "until conclavectl service health $1 | grep passing; do sleep 0.2; done" || fail "the agent did not register $1"
}
mkdir -p /etc/consul.d
define_service web
echo 'AGENT_MEMBERS=127.0.0.1:8501' >>/etc/default/conclave-consul-agent
systemctl enable --now conclave-consul-agent
until_passing web
curl --fail --silent --request PUT --data '{"Name":"job"}' 127.0.0.1:8500/v1/agent/service/register

# A script sees the files, privileges and system calls that any user has.
echo 'readlink /proc/self/ns/mnt; grep -E "^(Umask|CapBnd|NoNewPrivs|Seccomp)" /proc/self/status' >/tmp/view
sh /tmp/view >/tmp/ordinary
cat >/etc/consul.d/script.hcl <<'END'
enable_local_script_checks = true
service {
  name = "script"
  check { args = ["sh", "-c", "sh /tmp/view | diff /tmp/ordinary - && ! ls /var/lib/conclave"], interval = "1s" }
}
END
systemctl restart conclave-consul-agent
until_passing script
[ "$(stat --format %U:%a /var/lib/conclave-consul-agent)" = conclave-agent:700 ] || fail "others may read the agent's tokens"
grep -rq job /var/lib/conclave-consul-agent || fail "the agent lost the registrations of its programs"
curl --fail --silent 127.0.0.1:8500/v1/agent/service/job
define_service cache
systemctl reload conclave-consul-agent
until_passing cache

echo 'ETCD_LOG_LEVEL=warn' >>/etc/default/conclave
dpkg --install /mnt/current.deb
grep -q '^ETCD_LOG_LEVEL=warn' /etc/default/conclave || fail "an update took the settings away"
until_read "an update"
systemctl stop conclave
[ "$(property Result)" = success ] || fail "a stop is taken for a failure: $(property Result)"

# A member that must not run (exit code 78) is left alone.
echo 'CONCLAVE_RESUME=true' >>/etc/default/conclave
mv /var/lib/conclave/* /srv
! systemctl start conclave || fail "a member went on without its data"
[ "$(property ExecMainStatus) $(property SubState)" = "78 failed" ] || fail "ended with $(property ExecMainStatus), now $(property SubState)"
mv /srv/* /var/lib/conclave

dpkg --remove conclave
! systemctl cat conclave 2>/dev/null || fail "the unit is still there"
! systemctl is-active conclave-backup || fail "the schedule still runs"
! systemctl is-active conclave-consul-agent || fail "the agent still runs"
dpkg --purge conclave | grep "was kept, in /var/lib/conclave"
[ -n "$(ls /var/lib/conclave)" ] || fail "the data is gone"
[ ! -e /etc/default/conclave ] || fail "the settings are still there"
