#!/usr/bin/env bash
# Packs what is published:
#
#   scripts/release.sh                     builds, and packs into `dist` beside the build (CARGO_TARGET_DIR)
#   PORTABLE=1 scripts/release.sh          the same, for glibc 2.28 and without a C++ library; needs micromamba
#   scripts/release.sh PROGRAMS FOLDER     packs the programs in one folder into another
#
#   conclave-VERSION-linux-MACHINE.tar.gz  conclave and conclavectl with completions, to be unpacked in /usr/local
#   conclave_VERSION_MACHINE.deb           the same for Debian and Ubuntu, with a unit of systemd (packaging/)
#   conclave-VERSION-image-MACHINE.tar     the container image
#   conclave-VERSION-kubeadm-MACHINE.tar   the same image as root and under the name `etcd`, for kubeadm
#   conclave-VERSION.cdx.json              what is in the programs, as CycloneDX
#   SHA256SUMS
#
# The same programs and the same commit give the same bytes.
set -euo pipefail
cd "$(dirname "$0")/.."
umask 022
export LC_ALL=C TZ=UTC
scripts/setup.sh release
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
export SOURCE_DATE_EPOCH
owner=${GITHUB_REPOSITORY_OWNER:-conclave-dev}

if [ $# = 0 ]; then
  CONCLAVE_GIT_SHA=$(git describe --always --dirty --exclude='*')
  export CONCLAVE_GIT_SHA CONCLAVE_ROCKSDB=source
  target=${CARGO_TARGET_DIR:-$PWD/target}
  build=(env "CONCLAVE_IMAGE_REPOSITORY=ghcr.io/${owner,,}/conclave"
    scripts/build.sh conclave conclavectl conclave-operator kubectl-conclave)
  if [ -n "${PORTABLE:-}" ]; then
    rocksdb=$(scripts/portable.sh run scripts/rocksdb.sh)
    server=$(CARGO_TARGET_DIR=$target/portable ROCKSDB_LIB_DIR=$rocksdb scripts/portable.sh run "${build[@]}")
    scripts/portable.sh check "$(dirname "$server")"/{conclave,conclavectl,conclave-operator}
  else
    server=$("${build[@]}")
  fi
  set -- "$(dirname "$server")" "$target/dist"
fi
programs=$(realpath "$1") out=$(realpath -m "$2")
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
machine=$(dpkg --print-architecture)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
rm -rf "$out"
mkdir -p "$out"

tree=$work/conclave-$version
for program in conclave conclavectl; do
  install -D --strip "$programs/$program" "$tree/bin/$program"
  complete() { install -D -m 644 <("$programs/$program" completion "$1") "$tree/share/$2"; }
  complete bash "bash-completion/completions/$program"
  complete zsh "zsh/site-functions/_$program"
  complete fish "fish/vendor_completions.d/$program.fish"
done
install -D -m 644 --target-directory="$tree/share/doc/conclave" README.md CHANGELOG.md LICENSE
tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$work" -c "conclave-$version" |
  gzip -n >"$out/conclave-$version-linux-$machine.tar.gz"

package=$work/package
maintainer=$(git log -1 --format='%an <%ae>')
mkdir "$package"
mv "$tree" "$package/usr"
install -D -m 644 packaging/conclave.service "$package/usr/lib/systemd/system/conclave.service"
install -D -m 644 packaging/conclave.sysusers "$package/usr/lib/sysusers.d/conclave.conf"
install -D -m 600 packaging/conclave.default "$package/etc/default/conclave"
install -D -m 644 packaging/conclave-backup.service "$package/usr/lib/systemd/system/conclave-backup.service"
install -D -m 600 packaging/conclave-backup.default "$package/etc/default/conclave-backup"
install -D -m 644 packaging/conclave-consul-agent.service "$package/usr/lib/systemd/system/conclave-consul-agent.service"
install -D -m 600 packaging/conclave-consul-agent.default "$package/etc/default/conclave-consul-agent"
mv "$package"/usr/share/zsh/{site-functions,vendor-completions}
# Debian has the text of the licence already, and a form of its own for changes.
doc=$package/usr/share/doc/conclave
rm "$doc/LICENSE"
gzip -n9 >"$doc/changelog.gz" <<C
conclave ($version) stable; urgency=medium

  * See CHANGELOG.md.

 -- $maintainer  $(date --rfc-email --date="@$SOURCE_DATE_EPOCH")
C
install -m 644 packaging/copyright "$doc/copyright"
install -D --target-directory="$package/DEBIAN" packaging/{postinst,prerm,postrm}
find "$package/etc" -type f -printf '/etc/%P\n' | sort >"$package/DEBIAN/conffiles"
(cd "$package" && find etc usr -type f -exec md5sum {} + | sort -k 2 >DEBIAN/md5sums)
# Which libraries, and which versions of them, the programs were linked with.
mkdir "$work/debian"
touch "$work/debian/control"
if scripts/portable.sh check "$package"/usr/bin/* 2>/dev/null; then
  libraries='shlibs:Depends=libc6 (>= 2.28)'
else
  # The loader may prefer a compiler's own libraries, which belong to no package.
  distribution=/usr/lib/$(dpkg-architecture --query DEB_HOST_MULTIARCH 2>/dev/null)
  if ! libraries=$(cd "$work" && dpkg-shlibdeps -O "-l$distribution" package/usr/bin/* 2>shlibs.log) ||
    grep -q 'found in none of the libraries' "$work/shlibs.log"; then
    cat "$work/shlibs.log" >&2
    echo "release: the programs need libraries that this distribution lacks. Build them with PORTABLE=1" >&2
    exit 1
  fi
fi
cat >"$package/DEBIAN/control" <<C
Package: conclave
Version: $version
Architecture: $machine
Maintainer: $maintainer
Installed-Size: $(find "$package" -type f -printf '%s\n' | awk '{ n += int($1 / 1024) + 1 } END { print n }')
Depends: ${libraries#*=}, ca-certificates, systemd | systemd-standalone-sysusers
Section: net
Priority: optional
Description: coordination service that speaks the etcd v3 API
 A small, strongly consistent store that other systems trust with service
 discovery, leader election, locks and configuration. Every etcd client works
 unchanged. With conclavectl, its command line.
C
# Ubuntu's default is Zstandard, which Debian 11 cannot unpack.
dpkg-deb -Zxz --root-owner-group --build "$package" "$out/conclave_${version}_$machine.deb" >&2

scripts/image.sh "$out/conclave-$version-image-$machine.tar" "ghcr.io/${owner,,}/conclave:$version" "$programs"
scripts/image.sh "$out/conclave-$version-kubeadm-$machine.tar" "ghcr.io/${owner,,}/etcd:$version" "$programs" 0:0
scripts/sbom.py >"$out/conclave-$version.cdx.json"
(cd "$out" && sha256sum -- * >"$work/sums" && mv "$work/sums" SHA256SUMS)
du -h "$out"/* >&2
