#!/usr/bin/env bash
# Checks this checkout against the last release.
#
#   compat.sh api       the library crates' public API has only grown (needs cargo-semver-checks)
#   compat.sh upgrade   a running fleet of the release is upgraded under writes and loses no confirmed write
#
# KVDB_OLD_BINARY names the release's `kvdb`; without it the binary is built from git.
# The release is built in the usual target directory, so that it shares RocksDB and the other dependencies. Its binary
# and API description are cached there under compat/.
set -euo pipefail

readonly RELEASE=d7badaa
readonly CRATES=(crdt kvdb hoarder kvdb_client daemon)
ROOT=$(cd "$(dirname "$0")/.." && pwd)
CARGO_TARGET_DIR=$(realpath -m "$("$ROOT/scripts/cargo" target-dir)")
export CARGO_TARGET_DIR
readonly ROOT CACHE="$CARGO_TARGET_DIR/compat/$RELEASE"

die() { printf 'compat: %s\n' "$*" >&2; exit 1; }

# Each checkout's own scripts/cargo invalidates what the other checkout left in the shared target directory.
cargo_in() { (cd "$1" && scripts/cargo "${@:2}"); }

# The sources must lie outside the target directory. Cargo tracks files inside it by their path from there, and would go on
# taking the release's artifacts for up-to-date builds of this checkout.
extract_release() {
  git -C "$ROOT" cat-file -e "$RELEASE^{commit}" || die "commit $RELEASE is not in this clone; run: git fetch --unshallow"
  SOURCE=$(mktemp -d)
  trap 'rm -rf "$SOURCE"' EXIT
  git -C "$ROOT" archive "$RELEASE" | tar -x -m -C "$SOURCE"
  mkdir -p "$CACHE"
}

# Writes doc/CRATE.json in the target directory. Left to itself, cargo-semver-checks would build RocksDB for each version.
describe_api() {
  RUSTDOC="$ROOT/scripts/rustdoc-unstable" \
    RUSTDOCFLAGS='-Z unstable-options --output-format json --document-private-items --document-hidden-items --cap-lints allow' \
    cargo_in "$1" doc --release --workspace --lib --no-deps --locked
}

api() {
  local baseline crate failed=()
  cargo_in "$ROOT" semver-checks --version ||
    die 'cargo-semver-checks is not installed; run: cargo install --locked cargo-semver-checks'
  # The JSON format depends on the toolchain.
  baseline="$CACHE/api-$(cargo_in "$ROOT" --version | cut -d' ' -f2)"
  if [ ! -d "$baseline" ]; then
    extract_release
    describe_api "$SOURCE"
    mkdir -p "$baseline.partial"
    cp "$CARGO_TARGET_DIR"/doc/*.json "$baseline.partial"
    mv "$baseline.partial" "$baseline"
  fi
  describe_api "$ROOT"
  for crate in "${CRATES[@]}"; do
    echo "compat: checking $crate"
    cargo_in "$ROOT" semver-checks --release-type minor \
      --baseline-rustdoc "$baseline/$crate.json" --current-rustdoc "$CARGO_TARGET_DIR/doc/$crate.json" || failed+=("$crate")
  done
  [ "${#failed[@]}" -eq 0 ] || die "the API check against $RELEASE failed for: ${failed[*]}; see the findings above"
  echo "compat: the API is compatible with $RELEASE"
}

build_release() {
  [ ! -x "$CACHE/kvdb" ] || return 0
  extract_release
  cargo_in "$SOURCE" build --release --workspace --locked --bin kvdb
  cp "$CARGO_TARGET_DIR/release/kvdb" "$CACHE/kvdb.partial"
  mv "$CACHE/kvdb.partial" "$CACHE/kvdb"
}

upgrade() {
  local old="${KVDB_OLD_BINARY:-$CACHE/kvdb}"
  [ -n "${KVDB_OLD_BINARY:-}" ] || build_release
  [ -x "$old" ] || die "KVDB_OLD_BINARY=$old is not an executable; unset it to build $RELEASE from git"
  cargo_in "$ROOT" build --release --workspace --locked --bin kvdb --bin upgrade
  "$CARGO_TARGET_DIR/release/upgrade" "$(realpath "$old")"
}

case "${1:-}" in
  api) api ;;
  upgrade) upgrade ;;
  *) die 'usage: compat.sh api | upgrade' ;;
esac
