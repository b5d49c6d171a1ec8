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
readonly CRATES=(crdt kvdb hoarder kvdb_client daemon simulations)
ROOT=$(cd "$(dirname "$0")/.." && pwd)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$ROOT/target}")
export CARGO_TARGET_DIR
readonly ROOT CACHE="$CARGO_TARGET_DIR/compat/$RELEASE"

die() { printf 'compat: %s\n' "$*" >&2; exit 1; }

# Runs from this checkout, so that both versions get the same Cargo configuration.
cargo_in() { (cd "$ROOT" && cargo "$2" --manifest-path "$1/Cargo.toml" "${@:3}"); }

extract_release() {
  git -C "$ROOT" cat-file -e "$RELEASE^{commit}" || die "commit $RELEASE is not in this clone; run: git fetch --unshallow"
  SOURCE=$(mktemp -d)
  trap 'rm -rf "$SOURCE"' EXIT
  git -C "$ROOT" archive "$RELEASE" | tar -x -m -C "$SOURCE"
  # A distinct version keeps the release's artifacts apart from this checkout's.
  sed -i 's/^\(version = ".*\)"/\1+release"/' "$SOURCE/Cargo.toml"
  cargo_in "$SOURCE" update --workspace --quiet
  mkdir -p "$CACHE"
}

# Writes doc/CRATE.json in the target directory. Left to itself, cargo-semver-checks would build RocksDB for each version.
describe_api() {
  rm -f "$CARGO_TARGET_DIR"/doc/*.json
  RUSTDOC="$ROOT/scripts/rustdoc-unstable" \
    RUSTDOCFLAGS='-Z unstable-options --output-format json --document-private-items --document-hidden-items --cap-lints allow' \
    cargo_in "$1" doc --release --workspace --lib --no-deps --locked
}

api() {
  local baseline crate parts failed=()
  cargo semver-checks --version ||
    die 'cargo-semver-checks is not installed; run: cargo install --locked cargo-semver-checks'
  # The JSON format depends on the toolchain.
  baseline="$CACHE/api-$(cargo --version | cut -d' ' -f2)"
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
    parts=("$CARGO_TARGET_DIR/doc/$crate.json")
    [ ! -d "$ROOT/$crate/proto" ] || parts+=("$CARGO_TARGET_DIR/doc/${crate}_proto.json")
    cargo_in "$ROOT" run --release --locked --quiet --bin inline-api -- "${parts[@]}" >"$CACHE/current.json"
    cargo semver-checks --release-type minor \
      --baseline-rustdoc "$baseline/$crate.json" --current-rustdoc "$CACHE/current.json" || failed+=("$crate")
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
