#!/usr/bin/env bash
# Runs a cargo command for another CPU with Debian's cross compiler: `cross.sh aarch64 cargo build`.
set -euo pipefail

die() { printf 'cross: %s\n' "$*" >&2; exit 2; }

[ $# -ge 2 ] || die 'usage: cross.sh aarch64 COMMAND...'
arch=$1
[ "$arch" = aarch64 ] || die "cannot build for '$arch'; use aarch64, or leave ARCH empty for this machine"
export CARGO_BUILD_TARGET=$arch-unknown-linux-gnu
[ -d "$("${RUSTC:-rustc}" --print target-libdir --target "$CARGO_BUILD_TARGET")" ] ||
  die "Rust's standard library for $arch is missing; run: rustup target add $CARGO_BUILD_TARGET"
command -v "$arch-linux-gnu-g++" >/dev/null || die "$arch-linux-gnu-g++ is missing; run scripts/setup.sh --aarch64"

export "CARGO_TARGET_${arch^^}_UNKNOWN_LINUX_GNU_LINKER=$arch-linux-gnu-gcc"
# scripts/cxx calls $CXX, and makes RocksDB a unity build.
TARGET_CXX=$(realpath "$(dirname "$0")/cxx")
export TARGET_CXX TARGET_CC=$arch-linux-gnu-gcc TARGET_AR=$arch-linux-gnu-ar CXX=$arch-linux-gnu-g++
exec "${@:2}"
