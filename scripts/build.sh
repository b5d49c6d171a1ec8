#!/usr/bin/env bash
# Builds optimized programs into target/release: `build.sh kvdb simulations`. Cargo gets the features in $KVDB_FEATURES.
# Unlike `cargo build --release`, it shares all libraries with the tests, and keeps their assertions.
set -euo pipefail
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-target}
cargo build --locked --features "${KVDB_FEATURES:-}" "${@/#/--bin=}"
mkdir -p "$target/release"
for program; do install "$target/debug/$program" "$target/release/$program"; done
