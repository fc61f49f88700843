#!/usr/bin/env bash
# Tests a Debian package under the systemd of Debian 12 and of Debian 13. Each test gets a machine of its own. Needs root.
#
#   tests/packages/systemd.sh PACKAGE
set -euo pipefail
package=$(realpath "$1")
cd "$(dirname "$0")/../.."

latest_release=$(scripts/release-commit.sh latest)
# The unit of 0.4.0 had a dynamic user, and left a state directory that may belong to nobody.
dynamic_user_release=$(scripts/release-commit.sh 0.4.0)

# A systemd takes the control group that it is in for the root of all.
if ! hierarchy=$(findmnt --noheadings --first-only --output TARGET --types cgroup2) ||
  ! mkdir "$hierarchy/conclave-packages-$$" 2>/dev/null; then
  echo "skipped: no control groups: package installation is not tested"
  exit 0
fi
groups=$hierarchy/conclave-packages-$$
work=$(mktemp -d)
trap 'rm -rf "$work"; find "$groups" -depth -type d -exec rmdir {} +' EXIT

fail() {
  echo "packages: $1: $(cat "$work/log")" >&2
  exit 1
}

# Usage: pack_release COMMIT PROGRAMS NAME
# Packs the programs with that commit's own script and units.
pack_release() {
  local source=$work/source
  mkdir "$source"
  git archive "$1" | tar -x -C "$source"
  GIT_DIR=$(git rev-parse --absolute-git-dir) DPKG_DEB_COMPRESSOR_LEVEL=0 \
    "$source/scripts/release.sh" "$2" "$source/dist" 2>"$work/log" || fail "the package of $1"
  mv "$source"/dist/*.deb "$work/$3.deb"
  rm -r "$source"
}

# Usage: run_on SYSTEM SCRIPT [ARGUMENT...]
run_on() {
  local name="${*:2} on ${1##*/}" group
  group=$(mktemp --directory --tmpdir="$groups")
  chmod 755 "$group"
  : >"$work/log"
  (
    echo "$BASHPID" >"$group/cgroup.procs"
    exec unshare --net --mount --pid --cgroup --uts --ipc --fork --kill-child \
      tests/packages/machine.sh "$1" "$work" "tests/packages/$2" "${@:3}"
  ) || fail "$name"
  grep '^skipped: ' "$work/log" || true
  echo "step passed: $name"
}

systems=$(scripts/setup.sh debian)
released=$(scripts/released.sh "$latest_release")
cp "$package" "$work/current.deb"
pack_release "$latest_release" "$released" latest
# Only its units matter here, which saves a build.
pack_release "$dynamic_user_release" "$released" dynamic-user

for system in "$systems"/{bookworm,trixie}; do
  # The programs need the glibc that they were built with.
  if ! { getconf GNU_LIBC_VERSION && chroot "$system" getconf GNU_LIBC_VERSION; } | sort --version-sort --check=quiet; then
    echo "skipped: no glibc as old as that of ${system##*/}: the package is not tested there"
    continue
  fi
  run_on "$system" debian.sh
  run_on "$system" upgrade.sh latest
  run_on "$system" upgrade.sh dynamic-user
done
