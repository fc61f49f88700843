# shellcheck shell=bash
# Sourced by the installers. With CONCLAVE_FIND_ONLY set, as tests call them, they only print what is installed.

# Go would otherwise download a newer toolchain by itself.
[ -z "${CONCLAVE_FIND_ONLY:-}" ] || export GOPROXY=off

# pip would skip the packages that it finds on the caller's path, and later callers would then lack them.
unset PYTHONPATH

# Ends the script if it may not install the named program.
before_installing() {
  [ -n "${CONCLAVE_FIND_ONLY:-}" ] || return 0
  echo "$1 is missing or out of date: run 'make setup'" >&2
  exit 1
}
