#!/usr/bin/env bash
# Checks this checkout against every release, or those given as further arguments: commits, or `latest`.
#
#   compat.sh api       the library crates' public API has only grown
#   compat.sh upgrade   a running fleet of the release, from 0.5.0 on, is upgraded under writes and loses no confirmed write;
#                       its edge replicas keep their grants and their offline writes;
#                       a ticket group, from 0.6.0 on, keeps syncing and keeps its rights and tickets
#
# Further commands:
#
#   compat.sh check-list                the public API equals the list in tests/compat/api.txt, and passes `check-frozen`
#   compat.sh list                      updates that list, if it passes `check-frozen`
#   compat.sh check-frozen NEW [OLD]    the list NEW has no item of the proto crates or of the simulator's internals that the list OLD
#                                       lacks; the default is the last release's list
#   compat.sh binary [latest | COMMIT]  builds a release's `kvdb` unless it is cached, and prints its path
#
# KVDB_OLD_BINARY names the only `kvdb` that `upgrade` starts from; without it the binaries are built from git.
# A release is built in the usual target directory with this checkout's dev profile, so that it shares RocksDB and most other
# dependencies. Its binary and API description are cached there under compat/, as is cargo-semver-checks.
set -euo pipefail

RELEASES=(d7badaa 98b8e6a a216ce64 c31955cd 8b202d63 f373062b c3fb775d 481e9acf)
readonly LATEST=${RELEASES[-1]}
if [ "${2:-}" = latest ]; then RELEASES=("$LATEST"); elif [ $# -gt 1 ]; then RELEASES=("${@:2}"); fi
# Must read the rustdoc JSON of the toolchain.
readonly SEMVER_CHECKS=0.51.0
readonly CRATES=(crdt kvdb_db kvdb_proto kvdb hoarder_proto hoarder kvdb_client kvdb_import daemon simulations)
ROOT=$(cd "$(dirname "$0")/.." && pwd)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$ROOT/target}")
export CARGO_TARGET_DIR
WORK=$(mktemp -d)
readonly ROOT WORK CACHE="$CARGO_TARGET_DIR/compat"
trap 'rm -rf "$WORK"' EXIT

die() { printf 'compat: %s\n' "$*" >&2; exit 1; }

# Runs from this checkout, so that both versions get the same Cargo configuration.
cargo_in() { (cd "$ROOT" && cargo "$2" --manifest-path "$1/Cargo.toml" "${@:3}"); }

require_commit() { git -C "$ROOT" cat-file -e "$1^{commit}" || die "commit $1 is not in this clone; run: git fetch --unshallow"; }

extract_release() {
  local release=$1 source=$WORK/$1
  require_commit "$release"
  mkdir -p "$source" "$CACHE/$release"
  git -C "$ROOT" archive "$release" | tar -x -m -C "$source"
  # A distinct version keeps the release's artifacts apart from this checkout's.
  sed -i -e "s/^\(version = \".*\)\"/\1+$release\"/" -e '/^\[profile/,$d' "$source/Cargo.toml"
  # The same features keep the dependencies shared.
  sed -i "s/^serde = .*/$(grep '^serde = ' "$ROOT/Cargo.toml")/" "$source/Cargo.toml"
  # The release's own crates are built once and run briefly, so they stay unoptimized.
  sed -n -e 's/{ incremental = true/{ opt-level = 0/' -e '/^\[profile/,$p' "$ROOT/Cargo.toml" >>"$source/Cargo.toml"
  # Every CI run needs the latest release, so it also gets this checkout's versions of the dependencies. The others keep their own.
  [ "$release" != "$LATEST" ] || cp "$ROOT/Cargo.lock" "$source"
  cargo_in "$source" update --workspace --quiet
}

# Writes CRATE.json for each crate of a source tree to a new directory. Left to itself, cargo-semver-checks would build RocksDB
# for each version.
describe_api() {
  local doc=$CARGO_TARGET_DIR/doc crate parts source sources
  rm -f "$doc"/*.json
  RUSTDOC="$ROOT/scripts/rustdoc-unstable" \
    RUSTDOCFLAGS='-Z unstable-options --output-format json --document-private-items --document-hidden-items --cap-lints allow' \
    cargo_in "$1" doc --workspace --lib --no-deps --locked
  mkdir -p "$2.partial"
  for crate in "${CRATES[@]}"; do
    [ -f "$doc/$crate.json" ] || continue
    # The crates whose items it re-exports, dependents first.
    case $crate in
      hoarder) sources=(hoarder_proto kvdb kvdb_sharing kvdb_proto kvdb_db) ;;
      kvdb | hoarder_proto) sources=(kvdb_proto kvdb_db) ;;
      kvdb_proto) sources=(kvdb_db) ;;
      *) sources=() ;;
    esac
    parts=("$doc/$crate.json")
    for source in "${sources[@]}"; do
      [ ! -f "$doc/$source.json" ] || parts+=("$doc/$source.json")
    done
    "$CARGO_TARGET_DIR/debug/inline-api" "${parts[@]}" >"$2.partial/$crate.json"
  done
  mv "$2.partial" "$2"
}

# Describes this checkout in $WORK/api, and lists its public items in $WORK/api.txt.
describe_checkout() {
  cargo_in "$ROOT" build --workspace --locked --bin inline-api
  describe_api "$ROOT" "$WORK/api"
  "$CARGO_TARGET_DIR/debug/inline-api" --list "$CARGO_TARGET_DIR/doc" "${CRATES[@]}" >"$WORK/api.txt"
}

# Only `simulations::app`, the API for applications' tests, may grow in these crates. The mutations belong to the simulator.
# A released item may become a re-export, and a released re-export may gain the lines that describe it.
check_frozen() {
  local new=$1 old=${2:-$WORK/released-api.txt} added
  if [ $# -lt 2 ]; then
    require_commit "$LATEST"
    git -C "$ROOT" show "$LATEST:tests/compat/api.txt" >"$old"
  fi
  added=$(awk 'function is_reexported(path) {
      while (!(path " (use)" in released)) if (!sub(/::[^:]*$/, "", path)) return 0
      return 1
    }
    FILENAME == ARGV[1] { released[$0]; paths[$1]; next }
    $0 in released || ($2 == "(use)" && $1 in paths) || is_reexported($1) { next }
    /^(kvdb_proto|hoarder_proto|simulations|crdt::mutation)::/ && !/^simulations::app(::| )/' "$old" "$new")
  [ -z "$added" ] || die "the proto crates and the simulator's internals must not add to the public API, but the last release lacks:
$added
Make a new item private, or export it only from the crate's hidden \"internal\" module. Leave a released item as it was."
}

api() {
  local release baseline file crate failed=() tools=$CACHE/cargo-semver-checks-$SEMVER_CHECKS
  # Its dev profile optimizes the dependencies, and avoids link-time optimization.
  [ -x "$tools/bin/cargo-semver-checks" ] ||
    cargo install --debug --config profile.dev.debug=false --config profile.dev.debug-assertions=false \
      --locked --root "$tools" --target-dir "$WORK/tools" "cargo-semver-checks@$SEMVER_CHECKS"
  describe_checkout
  for release in "${RELEASES[@]}"; do
    # The JSON format depends on the toolchain.
    baseline="$CACHE/$release/inlined-api-$(cargo --version | cut -d' ' -f2)"
    if [ ! -d "$baseline" ]; then
      extract_release "$release"
      describe_api "$WORK/$release" "$baseline"
    fi
    for file in "$baseline"/*.json; do
      crate=$(basename "$file" .json)
      echo "compat: checking $crate against $release"
      "$tools/bin/cargo-semver-checks" semver-checks --release-type minor \
        --baseline-rustdoc "$file" --current-rustdoc "$WORK/api/$crate.json" || failed+=("$crate ($release)")
    done
  done
  [ "${#failed[@]}" -eq 0 ] || die "the API check failed for: ${failed[*]}; see the findings above"
  echo "compat: the API is compatible with ${RELEASES[*]}"
}

build_release() {
  local binary=$CACHE/$1/kvdb
  [ ! -x "$binary" ] || return 0
  extract_release "$1"
  # Under its own name, the release's program would replace this checkout's in the target directory.
  sed -i 's/^name = "kvdb"$/name = "released-kvdb"/' "$WORK/$1/daemon/Cargo.toml"
  cargo_in "$WORK/$1" build --workspace --locked --bin released-kvdb
  cp "$CARGO_TARGET_DIR/debug/released-kvdb" "$binary.partial"
  mv "$binary.partial" "$binary"
}

upgrade() {
  local release old tests binaries=()
  if [ -n "${KVDB_OLD_BINARY:-}" ]; then
    [ -x "$KVDB_OLD_BINARY" ] || die "KVDB_OLD_BINARY=$KVDB_OLD_BINARY is not an executable; unset it to build the releases from git"
    binaries=("$(realpath "$KVDB_OLD_BINARY")")
  else
    for release in "${RELEASES[@]}"; do
      case $release in d7badaa | 98b8e6a | a216ce64 | c31955cd) continue ;; esac
      build_release "$release"
      binaries+=("$CACHE/$release/kvdb")
    done
  fi
  cargo_in "$ROOT" build --workspace --locked --bin kvdb
  for old in "${binaries[@]}"; do
    echo "compat: upgrading from $old"
    # Groups came with 0.6.0, and their vouchers and revocations with 0.7.0.
    case $("$old" --version) in
      'kvdb 0.5.'*) tests='test(upgrade::) - test(sharing::)' ;;
      'kvdb 0.6.'*) tests='test(upgrade::) - test(vouchers_and_revocations)' ;;
      *) tests='test(upgrade::)' ;;
    esac
    KVDB_OLD_BINARY=$old "$ROOT/scripts/nextest" "$tests" --test tests --bin history
  done
}

case "${1:-}" in
  api) api ;;
  binary)
    [ $# -le 2 ] || die 'binary takes one release: latest, or a commit'
    build_release "${RELEASES[-1]}" >&2
    echo "$CACHE/${RELEASES[-1]}/kvdb"
    ;;
  check-frozen)
    [ $# -eq 2 ] || [ $# -eq 3 ] || die 'usage: compat.sh check-frozen NEW_LIST [OLD_LIST]'
    check_frozen "${@:2}"
    ;;
  check-list)
    describe_checkout
    check_frozen "$WORK/api.txt"
    diff -u "$ROOT/tests/compat/api.txt" "$WORK/api.txt" ||
      die 'the public items differ from the list; move internals to an "internal" module, or run: make api-list'
    ;;
  list)
    describe_checkout
    check_frozen "$WORK/api.txt"
    cp "$WORK/api.txt" "$ROOT/tests/compat/api.txt"
    ;;
  upgrade) upgrade ;;
  *) die 'usage: compat.sh api|upgrade [latest|COMMIT...] | binary [latest|COMMIT] | check-list | list | check-frozen NEW [OLD]' ;;
esac
