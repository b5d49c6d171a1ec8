#!/usr/bin/env bash
# Tests the last commit through a git URL: `cargo install` gives a working binary, and a separate project can use the libraries.
# Another project runs the first test of docs/testing.md without RocksDB; --simulation-only stops after that.
# With --resolve-only, compiles nothing. With --count-only, only checks which crates that first test needs.
set -euo pipefail
cd "$(dirname "$0")/.."

readonly MAX_CRATES=110
repo=$PWD
url=file://$(realpath "$(git rev-parse --git-common-dir)")
rev=$(git rev-parse HEAD)
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/src" "$work/application/tests"

# Prints the first code block of a language in a page.
first_block() { awk -v fence="\`\`\`$1" 'index($0, fence) == 1 { inside = 1; next } inside && /^```/ { exit } inside' "$repo/$2"; }

cd "$work/application"
printf '[package]\nname = "application"\nedition = "2024"\n\n[workspace]\n\n' >Cargo.toml
first_block toml docs/testing.md | sed "s|git = \"URL\"|git = \"$url\", rev = \"$rev\"|" >>Cargo.toml
first_block rust docs/testing.md >tests/first.rs
git -C "$repo" show "$rev:Cargo.lock" >Cargo.lock
cargo tree --prefix none | cut -d' ' -f1,2 | grep -v '^application ' | sort -u >dependencies
grep -q '^simulations ' dependencies
if grep -E '^(cc|cmake|clap|tokio|rocksdb) ' dependencies; then
  echo "an application's first test must not build these; make them optional" >&2
  exit 1
fi
count=$(wc -l <dependencies)
echo "an application's first test builds $count crates; the limit is $MAX_CRATES"
[ "$count" -le "$MAX_CRATES" ]
[ "${1:-}" != --count-only ] || exit 0
if [ "${1:-}" != --resolve-only ]; then
  CC=false CXX=false cargo test --target-dir target | tee results
  grep -q '^test result: ok. 1 passed' results
  echo 'ok: a separate project runs a simulation by git URL, without a C compiler'
fi
[ "${1:-}" != --simulation-only ] || exit 0

cd "$work"

# The profile, and the features that `daemon` enables, let this project reuse the dependencies that `cargo install` builds.
cat >Cargo.toml <<END
[package]
name = "consumer"
edition = "2024"

[dependencies]
daemon = { git = "$url", rev = "$rev" }
hoarder = { git = "$url", rev = "$rev" }
kvdb = { git = "$url", rev = "$rev" }
kvdb-db = { git = "$url", rev = "$rev" }
kvdb-client = { git = "$url", rev = "$rev" }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }

[workspace]

END
sed -n '/^\[profile.release\]/,/^librocksdb-sys/p' "$repo/Cargo.toml" >>Cargo.toml
printf '%s.opt-level = 0\n' crdt kvdb-db kvdb-proto kvdb-sharing kvdb hoarder-proto hoarder kvdb-client kvdb-import daemon >>Cargo.toml
# The manual's example writes a key and reads it back.
first_block rust docs/clients/rust.md >src/main.rs
grep -q 'fn main' src/main.rs

# A new project has no lock file, so it cannot use yanked versions.
cargo generate-lockfile --quiet
git -C "$repo" show "$rev:Cargo.lock" >Cargo.lock
cargo tree --depth 1
[ "${1:-}" != --resolve-only ] || exit 0

# Cargo ignores this file outside the checkout, and RocksDB would be compiled again without it.
config=(--config "$repo/.cargo/config.toml")
# Cargo assumes that git sources never change, and would reuse this workspace's crates from another commit.
cargo clean --manifest-path "$repo/Cargo.toml" --release \
  -p crdt -p kvdb-db -p kvdb-proto -p kvdb-sharing -p kvdb -p hoarder-proto -p hoarder -p kvdb-client -p kvdb-import -p daemon
cargo install "${config[@]}" --locked --git "$url" --rev "$rev" --root installed daemon
"$repo/scripts/test-fleet.sh" installed/bin/kvdb
cargo run "${config[@]}" --release
echo 'ok: a separate project uses the library by git URL'
