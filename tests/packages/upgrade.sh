#!/usr/bin/env bash
# Upgrades a running member and agent to /mnt/current.deb, on a machine of tests/packages/machine.sh.
#
#   upgrade.sh FIRST     start with /mnt/FIRST.deb
set -euo pipefail
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
agent=conclave-consul-agent
state=/var/lib/$agent
systemctl start systemd-journald
trap 'journalctl --no-pager --lines 40 --unit conclave --unit "$agent" --output cat' EXIT

fail() {
  echo "$*"
  exit 1
}

# Usage: wait_for DESCRIPTION COMMAND...
wait_for() {
  local deadline=$((SECONDS + 40))
  until "${@:2}"; do
    ((SECONDS < deadline)) || fail "timed out waiting for $1"
    sleep 0.2
  done
}

owner() { stat --dereference --format %U "$1"; }
property() { systemctl show --value --property "$2" "$1"; }
is_idle() { [ -z "$(systemctl list-jobs --no-legend 'conclave*')" ]; }
runs_installed() { [ "/proc/$(property "$1" MainPID)/exe" -ef "/usr/bin/$2" ]; }
has_greeting() { [ "$(conclavectl get --print-value-only greeting)" = hello ]; }
is_passing() { [[ $(curl --silent "127.0.0.1:8501/v1/health/service/$1?passing") == *'"Service"'* ]]; }
agent_has() { curl --fail --silent --output /dev/null "127.0.0.1:8500/v1/agent/service/$1"; }
register() { curl --fail --silent --request PUT --data "{\"Name\":\"$1\"}" 127.0.0.1:8500/v1/agent/service/register; }

install_package() {
  # These upgrades follow each other faster than systemd lets the member restart.
  systemctl reset-failed conclave 2>/dev/null || true
  dpkg --install "/mnt/$1.deb"
  wait_for "the restarts by $1.deb" is_idle
}

install_package "$1"
echo 'CONCLAVE_LISTEN_CONSUL_URLS=http://127.0.0.1:8501' >>/etc/default/conclave
echo 'AGENT_MEMBERS=127.0.0.1:8501' >>"/etc/default/$agent"
mkdir /etc/consul.d
echo 'service { name = "web", port = 80, check { tcp = "127.0.0.1:2379", interval = "1s" } }' >/etc/consul.d/web.hcl
systemctl enable --now conclave "$agent"
conclavectl put greeting hello
wait_for "the service of the agent's files" is_passing web
register job
wait_for "the saved registration" grep -rq job "$state/"

if [ "$1" = dynamic-user ] && (($(systemctl --version | awk 'NR == 1 { print $2 }') >= 257)); then
  [ "$(owner "$state")" = nobody ] || echo "skipped: no ID-mapped mounts: a state directory of nobody is not tested"
fi

# A script check can leave links in the state directory.
install -D --owner=nobody --group=nogroup /dev/null /srv/outside/file
chown nobody: /srv/outside
ln --symbolic /srv/outside /srv/outside/file "$state/"
chown --no-dereference --reference="$state/" "$state"/{outside,file}

install_package current
for settings in /etc/default/{conclave,"$agent"}; do
  [ "$(stat --format %U:%a "$settings")" = root:600 ] || fail "others may read $settings"
done
wait_for "the new member" runs_installed conclave conclave
wait_for "the member's data" has_greeting
wait_for "the new agent" runs_installed "$agent" conclavectl
wait_for "the agent's saved registration" agent_has job
register later
wait_for "a new saved registration" grep -rq later "$state/"
for service in web job later; do wait_for "the service $service" is_passing "$service"; done

[ "$(stat --format %U:%a "$state")" = conclave-agent:700 ] || fail "others may read the agent's tokens"
[ -z "$(find "$state" ! -user conclave-agent)" ] || fail "the agent does not own all its files"
[ -z "$(find /srv/outside ! -user nobody)" ] || fail "a file outside the state directory changed its owner"

# An agent that was stopped stays so, and repairs its directory when it starts.
systemctl stop "$agent"
chown --recursive nobody: "$state"
install_package current
[ "$(property "$agent" ActiveState)" = inactive ] || fail "the upgrade started a stopped agent"
systemctl start "$agent"
wait_for "the registrations of a stopped agent" agent_has later
