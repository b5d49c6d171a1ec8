#!/usr/bin/env bash
# Fails if a development dependency enables a feature in a library of the product. `cargo build` and `cargo test` would then each
# compile their own copy of every crate above that library.
set -euo pipefail
cd "$(dirname "$0")/.."

features() { cargo tree --locked --workspace --edges "$1" --prefix none --format '{p} {f}' | sed 's/ (\*)$//' | sort -u; }

built=$(features normal,build)
tested=$(features normal,build,dev)
differing=$(comm -23 <(echo "$built") <(echo "$tested"))
if [ -n "$differing" ]; then
  printf '%s\ncheck-features: the tests give these crates more features; enable those under [dependencies] in tests/Cargo.toml\n' \
    "$differing" >&2
  exit 1
fi
