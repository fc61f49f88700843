#!/usr/bin/env bash
# Whether the packages are what they say. Packed twice they are the same; the Debian package is installed, upgraded, killed, removed
# and purged on machines of its own; the image's programs run with nothing but its files.
#
#   scripts/packages.sh FOLDER     of built programs, for example $CARGO_TARGET_DIR/debug
set -euo pipefail
# micromamba exits with 0 after Ctrl-C, and its unfinished installation must not count as complete.
trap 'exit 130' INT
cd "$(dirname "$0")/.."
programs=$1

cache=${CONCLAVE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/conclave}/tools/packages-python-$(cat .python-version)
if ! [ -e "$cache/done" ]; then
  echo "packages: fetching what validates a bill of materials, into $cache" >&2
  rm -rf "$cache"
  scripts/setup.sh python
  python3 -m venv "$cache"
  "$cache/bin/pip" -q --disable-pip-version-check install 'cyclonedx-python-lib[json-validation]==11.14.0' >&2
  touch "$cache/done"
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
fail() {
  echo "packages: $*" >&2
  exit 1
}
skip() {
  echo "skipped: no $1"
  exit 0
}

# Default virtual CPUs lack SSE4.2 and PCLMUL.
if [ "$(uname -m)" = x86_64 ]; then
  scripts/setup.sh qemu
  for program in conclave conclavectl conclave-operator kubectl-conclave; do
    qemu-x86_64 -cpu qemu64 "$programs/$program" --help >/dev/null || fail "$program does not run on baseline x86-64"
  done
fi

# Compression would take most of the time, and the tests need only the contents.
export DPKG_DEB_COMPRESSOR_LEVEL=0
pack() { scripts/release.sh "$programs" "$work/$1" 2>"$work/log" || fail "$(cat "$work/log")"; }
pack dist
(umask 077 && TZ=Asia/Tokyo pack again)
diff -r "$work/dist" "$work/again" || fail "the same programs gave other bytes"
rm -r "$work/again"
(cd "$work/dist" && sha256sum --check --strict --quiet SHA256SUMS)

lint_with() {
  if command -v "$1" >/dev/null; then "$@"; else echo "skipped: no $1: its checks did not run"; fi
}
lint_with hadolint Dockerfile
lint_with lintian --allow-root --fail-on=error "$work"/dist/*.deb

mkdir -p "$work"/image/files
tar -C "$work/image" -xf "$work"/dist/*-image-*.tar
"$cache/bin/python" - "$work"/dist/*.cdx.json "$work/image/config.json" <<'P'
import json, sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

bom = open(sys.argv[1]).read()
if wrong := JsonStrictValidator(SchemaVersion.V1_6).validate_str(bom):
    sys.exit(f"packages: {sys.argv[1]}: {wrong}")
if not any(one["name"] == "rocksdb" for one in json.loads(bom)["components"]):
    sys.exit("packages: the bill of materials does not know RocksDB")
# The image of the Dockerfile is started as the other one is.
config, dockerfile = json.load(open(sys.argv[2]))["config"], open("Dockerfile").read()
for line in [
    f"ENTRYPOINT {json.dumps(config['Entrypoint'])}",
    f"ENV {config['Env'][0]}",
    f"EXPOSE {' '.join(config['ExposedPorts'])}",
    f"HEALTHCHECK CMD {json.dumps(config['Healthcheck']['Test'][1:])}",
    f"USER {config['User']}",
    f"WORKDIR {config['WorkingDir']}",
]:
    if f"\n{line}\n" not in dockerfile:
        sys.exit(f"packages: scripts/image.sh says {line}, and Dockerfile does not")
P

[ "$(id -u)" = 0 ] || skip "root: package installation is not tested"
unshare --net --mount --pid --cgroup --uts --ipc --fork true 2>/dev/null || skip "namespaces: package installation is not tested"

tar -C "$work/image/files" -xpf "$work/image/layer.tar"
unshare --net --mount --pid --fork --kill-child tests/packages/image.sh "$work/image/files" >"$work/log" 2>&1 ||
  fail "the image: $(cat "$work/log")"

if command -v micromamba >/dev/null; then
  scripts/portable.sh run tests/packages/portable.sh || fail "the toolchain of portable releases"
  if [ -n "${PORTABLE:-}" ]; then
    scripts/portable.sh try "$work"/dist/*.tar.gz >"$work/log" 2>&1 || fail "the archive on glibc 2.28: $(cat "$work/log")"
  fi
  kubeadm=$cache-kubeadm/bin/kubeadm
  [ -x "$kubeadm" ] || micromamba create --quiet --yes --prefix "$cache-kubeadm" --channel conda-forge kubernetes-server=1.34
  mkdir "$work/node"
  unshare --net --mount --pid --fork --kill-child tests/packages/kubeadm.sh "$work"/dist/*-kubeadm-*.tar "$kubeadm" \
    "$(scripts/peers.sh)/etcd" "$work/node" >"$work/log" 2>&1 || fail "kubeadm's manifest: $(cat "$work/log")"
else
  echo "skipped: no micromamba: kubeadm's manifest is not tested"
fi

tests/packages/systemd.sh "$work"/dist/*.deb
echo "step passed: packages"
