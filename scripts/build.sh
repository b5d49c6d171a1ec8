#!/usr/bin/env bash
# Builds optimized programs into target/release: `build.sh kvdb simulations`. Cargo gets the features in $KVDB_FEATURES.
# Unlike `cargo build --release`, it shares the dependencies with the tests, since the dev profile optimizes those too.
set -euo pipefail
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-target}
cargo build --locked --config .cargo/optimized.toml --features "${KVDB_FEATURES:-}" "${@/#/--bin=}"
mkdir -p "$target/release"
for program; do install "$target/debug/$program" "$target/release/$program"; done
