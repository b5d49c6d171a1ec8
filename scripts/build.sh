#!/usr/bin/env bash
# Builds optimized programs into target/release: `build.sh kvdb simulations`.
# Unlike `cargo build --release`, it shares the dependencies with the tests, since the dev profile optimizes those too.
set -euo pipefail
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-target}
cargo build --locked --config .cargo/optimized.toml "${@/#/--bin=}"
mkdir -p "$target/release"
for program; do install "$target/debug/$program" "$target/release/$program"; done
