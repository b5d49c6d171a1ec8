#!/usr/bin/env bash
# Builds `crdt` for WebAssembly, which shows that it needs no operating system. Installs that target if it is missing.
set -euo pipefail
cd "$(dirname "$0")/.."

readonly TARGET=wasm32-unknown-unknown
# conda-forge has this target's standard library only for some versions, and the compiler must have the same one.
readonly CONDA_RUST=1.93.1
directory=$(realpath -m "${CARGO_TARGET_DIR:-target}")

if [ ! -d "$(rustc --print target-libdir --target $TARGET)" ]; then
  if command -v micromamba >/dev/null; then
    toolchain=$directory/tools/rust-wasm-$CONDA_RUST
    [ -x "$toolchain/bin/rustc" ] ||
      micromamba create -q -y -p "$toolchain" -c conda-forge "rust=$CONDA_RUST" "rust-std-$TARGET=$CONDA_RUST"
    PATH=$toolchain/bin:$PATH
  elif ! rustup target add $TARGET; then
    echo "check-wasm: cannot install Rust's standard library for $TARGET; install rustup or micromamba" >&2
    exit 1
  fi
fi
cargo build -p crdt --locked --target $TARGET --target-dir "$directory/wasm"
