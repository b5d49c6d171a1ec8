#!/usr/bin/env bash
# Builds kvdb with profile-guided optimization: builds it with counters, runs a fleet of three under load, and builds it again.
# Usage: pgo.sh OUTPUT. `pgo.sh --train BINARY` only runs the load, and `pgo.sh --check` only looks for the tools.
set -euo pipefail
cd "$(dirname "$0")/.."

die() { printf 'pgo: %s\n' "$*" >&2; exit 2; }

# Sends requests to every member at once. Arguments: callers per member, a path with ranges in curl's syntax, and flags of curl.
load() {
  local node clients=() flags=("${@:3}")
  for node in "${!urls[@]}"; do
    curl -q --no-progress-meter --fail --fail-early --noproxy '*' --parallel --parallel-immediate --parallel-max "$1" \
      "${flags[@]/NODE/$node}" "${urls[node]}/v1/databases/default/${2/NODE/$node}" >/dev/null &
    clients+=($!)
  done
  for node in "${clients[@]}"; do wait "$node" || die "the requests for $2 failed"; done
}

# Writes 100 bodies of 32 items for each member. Arguments: a name, the list's field, and an item with KEY and ID in it.
bodies() {
  awk -v path="$work/$1" -v field="$2" -v template="$3" -v run=$((++runs)) 'BEGIN {
    for (node = 0; node < 3; node++) for (body = 1; body <= 100; body++) {
      file = path "-" node "-" body
      printf "{\"%s\":[", field >file
      for (n = 1; n <= 32; n++) {
        item = template
        sub("KEY", body "/" node "/" n, item)
        sub("ID", sprintf("%08x%08x%08x%08x", run, body, node, n), item)
        printf "%s%s", item, (n < 32 ? "," : "]}") >file
      }
      close(file)
    }
  }'
}

# Sends Redis commands on one connection. Arguments: a port and a key prefix.
redis_caller() {
  local n command reply value
  printf -v value %0100d 0
  exec 3<>"/dev/tcp/127.0.0.1/$1"
  for n in {1..100}; do
    for command in "SET $2:$n $value" "GET $2:$n" "SET $2:$n $value EX 600" "GET $2:$n" "INCR $2"; do
      # shellcheck disable=SC2086 # Splits the command into its words.
      resp $command >&3
      read -r -t 60 -u 3 reply || reply='no response'
      [[ $reply = [+:$][!-]* ]] || die "${command:0:20} failed: $reply"
      if [[ $reply = '$'* ]]; then read -r -t 60 -u 3; fi
    done
  done
}

# Prints a command as Redis clients encode it.
resp() {
  local word text="*$#"$'\r\n'
  for word; do text+="\$${#word}"$'\r\n'$word$'\r\n'; done
  printf %s "$text"
}

# Prints the path of an llvm-profdata that reads rustc's profiles, whose format changes with LLVM's major version.
find_profdata() {
  local program llvm
  llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  for program in "$(dirname "$(rustc --print target-libdir)")/bin/llvm-profdata" "llvm-profdata-$llvm" llvm-profdata; do
    if [[ $("$program" --version 2>/dev/null) = *"version $llvm."* ]]; then
      command -v "$program"
      return
    fi
  done
  die "llvm-profdata of LLVM $llvm is missing; run 'rustup component add llvm-tools', put it on PATH, or run 'make dist PGO=0'"
}

train() (
  local kvdb=$1 node url urls=() ports=() nodes=() callers=() join=() runs=0
  unset "${!KVDB_@}" LLVM_PROFILE_FILE RUST_LOG
  work=$(mktemp -d)
  trap 'kill "${nodes[@]}" 2>/dev/null || true; wait; rm -rf "$work"' EXIT
  for node in 0 1 2; do
    : >"$work/$node.log"
    "$kvdb" up --config /dev/null --data-dir "$work/$node" --http-listen 127.0.0.1:0 --p2p-listen /ip4/127.0.0.1/tcp/0 "${join[@]}" \
      --redis-listen 127.0.0.1:0 >>"$work/$node.log" 2>&1 &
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
  load 1 'keys/lock/NODE/[1-500]' "${put[@]}" -H 'if-none-match: *'
  load 22 'keys/[1-100]/NODE/[1-200]' "${put[@]}"
  load 22 'keys/[1-100]/NODE/[1-200]'
  load 22 'keys/[1-100]/NODE/[1-50]?stale=true'
  load 22 'keys/[1-20]/NODE/[1-200]' -X PUT --data-binary "@$work/large"
  load 22 'keys/new/NODE/[1-5000]' "${put[@]}" -H 'if-none-match: *'
  load 2 'list?prefix=/[1-100]'
  load 22 'keys/[1-10]/NODE/[1-200]' -X DELETE

  local post=(-X POST -H 'content-type: application/json' -H 'expect:') value
  value="\"encoding\":\"base64\",\"value\":\"$(base64 <"$work/small" | tr -d '\n')\""
  bodies put writes '{"request":"ID","op":{"put":"/many/KEY",'"$value"'}}'
  bodies create writes '{"request":"ID","op":{"put":"/created/KEY","if_absent":true,'"$value"'}}'
  bodies get keys '"/many/KEY"'
  load 2 write-many "${post[@]}" -T "$work/put-NODE-[1-100]"
  load 2 write-many "${post[@]}" -T "$work/create-NODE-[1-100]"
  load 2 get-many "${post[@]}" -T "$work/get-NODE-[1-100]"
  # write-many succeeds even if its items fail.
  load 1 'keys/{many,created}/100/NODE/32'

  mapfile -t ports < <(sed -n 's/.* redis=127.0.0.1:\([0-9]*\).*/\1/p' "$work"/?.log)
  [ ${#ports[@]} -eq 3 ] || die 'the nodes did not log their Redis ports'
  for node in {1..24}; do
    redis_caller "${ports[node % 3]}" "caller-$node" &
    callers+=($!)
  done
  for node in "${callers[@]}"; do wait "$node"; done

  # A node writes its profile as it exits.
  kill "${nodes[@]}"
  for node in "${nodes[@]}"; do wait "$node" || die "a node did not stop cleanly: $(tail -n 3 "$work"/?.log)"; done
  nodes=()
)

command -v curl >/dev/null || die 'curl is missing'
if [ $# -eq 2 ] && [ "$1" = --train ]; then
  train "$2"
  exit
fi
[ $# -eq 1 ] || die 'usage: pgo.sh OUTPUT, pgo.sh --train BINARY, or pgo.sh --check'
host=$(rustc --print host-tuple)
profdata=$(find_profdata)
[ "$1" != --check ] || exit 0
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
profiles=$target/pgo
binary=$target/$host/dist/kvdb

# With --target, the flag does not apply to build scripts and macros. In a file, it is hidden from the cc crate, which would
# pass it to Clang, and so compile RocksDB twice and with another LLVM's counters.
build() {
  echo "$2" >"$profiles/$1.flags"
  RUSTFLAGS="${RUSTFLAGS:-} @$profiles/$1.flags" cargo build --profile dist --locked --target "$host" --bin kvdb
}

rm -rf "$profiles"
mkdir -p "$profiles" "$target/rocksdb" "$target/$host"
# Shares the cache of scripts/cxx with builds that have no --target.
[ -e "$target/$host/rocksdb" ] || ln -s ../rocksdb "$target/$host/rocksdb"
build generate "-Cprofile-generate=$profiles"
train "$binary"
"$profdata" merge -o "$profiles/merged.profdata" "$profiles"/*.profraw
# Cargo notices a new path, but not new contents.
build "use-$(cksum <"$profiles/merged.profdata" | tr ' ' -)" "-Cprofile-use=$profiles/merged.profdata"
install -D "$binary" "$1"
