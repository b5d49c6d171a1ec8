#!/usr/bin/env bash
# Checks this checkout against the last release.
#
#   compat.sh binary       builds the release's `kvdb` unless it is cached, and prints its path
#   compat.sh manual DIR   writes the release's user pages and Rust examples to a directory, for `make compat-manual`
#   compat.sh upgrade      a running fleet of the release is upgraded under writes and loses no confirmed write;
#                          its edge replicas keep their grants and their offline writes;
#                          a ticket group keeps syncing and keeps its rights and tickets
#
# KVDB_OLD_BINARY names the `kvdb` that `upgrade` starts from; without it the binary is built from git.
# The release is built in the usual target directory with this checkout's dev profile, so that it shares RocksDB and most other
# dependencies. Its binary is cached there under compat/.
set -euo pipefail

readonly RELEASE=481e9acf
ROOT=$(cd "$(dirname "$0")/.." && pwd)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$ROOT/target}")
export CARGO_TARGET_DIR
WORK=$(mktemp -d)
readonly ROOT WORK CACHE="$CARGO_TARGET_DIR/compat/$RELEASE"
trap 'rm -rf "$WORK"' EXIT

die() { printf 'compat: %s\n' "$*" >&2; exit 1; }

# Runs from this checkout, so that both versions get the same Cargo configuration.
cargo_in() { (cd "$ROOT" && cargo "$2" --manifest-path "$1/Cargo.toml" "${@:3}"); }

require_release() { git -C "$ROOT" cat-file -e "$RELEASE^{commit}" || die "commit $RELEASE is not in this clone; run: git fetch --unshallow"; }

extract_release() {
  require_release
  git -C "$ROOT" archive "$RELEASE" | tar -x -m -C "$WORK"
  # A distinct version keeps the release's artifacts apart from this checkout's.
  sed -i -e "s/^\(version = \".*\)\"/\1+$RELEASE\"/" -e '/^\[profile/,$d' "$WORK/Cargo.toml"
  # The same features and versions keep the dependencies shared.
  sed -i "s/^serde = .*/$(grep '^serde = ' "$ROOT/Cargo.toml")/" "$WORK/Cargo.toml"
  cp "$ROOT/Cargo.lock" "$WORK"
  # The release's own crates are built once and run briefly, so they stay unoptimized.
  sed -n -e 's/{ incremental = true/{ opt-level = 0/' -e '/^\[profile/,$p' "$ROOT/Cargo.toml" >>"$WORK/Cargo.toml"
  # Under its own name, the release's program would replace this checkout's in the target directory.
  sed -i 's/^name = "kvdb"$/name = "released-kvdb"/' "$WORK/daemon/Cargo.toml"
  cargo_in "$WORK" update --workspace --quiet
}

build_release() {
  [ ! -x "$CACHE/kvdb" ] || return 0
  extract_release
  cargo_in "$WORK" build --workspace --locked --bin released-kvdb
  mkdir -p "$CACHE"
  cp "$CARGO_TARGET_DIR/debug/released-kvdb" "$CACHE/kvdb.partial"
  mv "$CACHE/kvdb.partial" "$CACHE/kvdb"
}

manual() {
  require_release
  git -C "$ROOT" archive "$RELEASE" README.md docs hoarder/examples daemon/client/examples ':!docs/design' | tar -x -m -C "$1"
}

upgrade() {
  local old=${KVDB_OLD_BINARY:-$CACHE/kvdb}
  [ -n "${KVDB_OLD_BINARY:-}" ] || build_release
  [ -x "$old" ] || die "KVDB_OLD_BINARY=$old is not an executable; unset it to build the release from git"
  cargo_in "$ROOT" build --workspace --locked --bin kvdb
  KVDB_OLD_BINARY=$(realpath "$old") "$ROOT/scripts/nextest" 'test(upgrade::)' --test tests --bin history
}

case "$#:${1:-}" in
  1:binary)
    build_release >&2
    echo "$CACHE/kvdb"
    ;;
  2:manual) manual "$2" ;;
  1:upgrade) upgrade ;;
  *) die 'usage: compat.sh binary | manual DIR | upgrade' ;;
esac
