#!/usr/bin/env bash
# Builds kvdb with profile-guided optimization: builds it with counters, runs a fleet of three under load, and builds it again.
# Usage: pgo.sh OUTPUT. `pgo.sh --train BINARY` only runs the load. RocksDB's C++ is not affected.
set -euo pipefail
cd "$(dirname "$0")/.."

die() { printf 'pgo: %s\n' "$*" >&2; exit 2; }

# Sends requests to every member at once. Arguments: callers per member, a path with ranges in curl's syntax, and flags of curl.
load() {
  local node clients=()
  for node in "${!urls[@]}"; do
    curl -q --no-progress-meter --fail --fail-early --noproxy '*' --parallel --parallel-immediate --parallel-max "$1" \
      "${@:3}" "${urls[node]}/v1/databases/default/${2/NODE/$node}" >/dev/null &
    clients+=($!)
  done
  for node in "${clients[@]}"; do wait "$node" || die "the requests for $2 failed"; done
}

train() (
  local kvdb=$1 node url urls=() nodes=() join=()
  unset "${!KVDB_@}"
  work=$(mktemp -d)
  trap 'kill "${nodes[@]}" 2>/dev/null; wait; rm -rf "$work"' EXIT
  for node in 0 1 2; do
    : >"$work/$node.log"
    "$kvdb" up --config /dev/null --data-dir "$work/$node" --http-listen 127.0.0.1:0 --p2p-listen /ip4/127.0.0.1/tcp/0 "${join[@]}" \
      >>"$work/$node.log" 2>&1 &
    nodes+=($!)
    until url=$(awk '$1 == "ready" { print $2 }' "$work/$node.log") && [ -n "$url" ]; do
      kill -0 $! 2>/dev/null || die "a node exited: $(tail -n 3 "$work/$node.log")"
      sleep 0.2
    done
    urls+=("$url")
    curl -q --silent --fail --noproxy '*' --retry 30 --retry-delay 1 "$url/readyz" >/dev/null || die "$url is not ready"
    join=(--join "$("$kvdb" invite --server "${urls[0]}")")
  done
  head -c 100 /dev/urandom >"$work/small"
  head -c 4096 /dev/urandom >"$work/large"
  local put=(-X PUT --data-binary "@$work/small")
  load 1 'keys/one/NODE/[1-1000]' "${put[@]}"
  load 22 'keys/[1-100]/NODE/[1-200]' "${put[@]}"
  load 22 'keys/[1-100]/NODE/[1-200]'
  load 22 'keys/[1-100]/NODE/[1-50]?stale=true'
  load 22 'keys/[1-20]/NODE/[1-200]' -X PUT --data-binary "@$work/large"
  load 22 'keys/new/NODE/[1-5000]' "${put[@]}" -H 'if-none-match: *'
  load 2 'list?prefix=/[1-100]'
  load 22 'keys/[1-10]/NODE/[1-200]' -X DELETE
)

command -v curl >/dev/null || die 'curl is missing'
if [ $# -eq 2 ] && [ "$1" = --train ]; then
  train "$2"
  exit
fi
[ $# -eq 1 ] || die 'usage: pgo.sh OUTPUT, or pgo.sh --train BINARY'
host=$(rustc --print host-tuple)
profdata=$(dirname "$(rustc --print target-libdir)")/bin/llvm-profdata
[ -x "$profdata" ] || die 'llvm-profdata is missing; run: rustup component add llvm-tools'
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
profiles=$target/pgo
binary=$target/$host/dist/kvdb

# With --target, the flags do not apply to build scripts and macros.
build() { RUSTFLAGS="${RUSTFLAGS:-} $1" cargo build --profile dist --locked --target "$host" --bin kvdb; }

rm -rf "$profiles"
build "-Cprofile-generate=$profiles"
train "$binary"
"$profdata" merge -o "$profiles/merged" "$profiles"/*.profraw
# Cargo notices a new path, but not new contents.
merged=$profiles/$(cksum <"$profiles/merged" | tr ' ' -).profdata
mv "$profiles/merged" "$merged"
build "-Cprofile-use=$merged"
install -D "$binary" "$1"
