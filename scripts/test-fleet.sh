#!/usr/bin/env bash
# Tests an installed binary in a temporary directory: three nodes form a fleet, and its data survives the loss of the first.
# Usage: test-fleet.sh BINARY [SECOND_BINARY]. The second node, and the commands sent to it, use SECOND_BINARY.
set -euo pipefail

kvdb=$(realpath "${1:?usage: test-fleet.sh BINARY [SECOND_BINARY]}")
declare -A binary=([a]=$kvdb [b]=$(realpath "${2:-$1}") [c]=$kvdb)
unset "${!KVDB_@}"
work=$(mktemp -d)
cd "$work"
pids=()

finish() {
  [ $? -eq 0 ] || tail -n 20 ./*.log >&2
  kill "${pids[@]}" 2>/dev/null || true
  wait
  rm -rf "$work"
}
trap finish EXIT

await() {
  local deadline=$((SECONDS + 60))
  until "$@" >await.log 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2 && exit 1; }
    sleep 0.05
  done
}

up() {
  "${binary[$1]}" up --data-dir "$1" --http-listen 127.0.0.1:0 --p2p-listen /ip4/127.0.0.1/tcp/0 "${@:2}" >"$1.out" 2>"$1.log" &
  pids+=($!)
  await grep '^ready ' "$1.out"
}

# The directory has the token, for a node that cannot tell users apart, as on Windows.
at() { KVDB_DATA_DIR=$1 KVDB_SERVER=$(awk '/^ready /{print $2}' "$1.out") "${binary[$1]}" "${@:2}"; }

is_grown() { at "$1" placement default --json | jq -e '.databases[0] | .holders == 3 and (.ready | length) == 3'; }

started=$(date +%s%3N)
up a
await at a put /first one
up b --join "$(at a invite)"
up c --join "$(at a invite)"
for node in a b c; do await is_grown $node; done
at c put /second two --json | jq -e '.holders | length >= 2' >/dev/null
echo "three holders and a write on two disks after $(($(date +%s%3N) - started)) ms"

{ kill -KILL "${pids[0]}" && wait "${pids[0]}"; } 2>/dev/null || true
unset 'pids[0]'
at b put /third three >/dev/null
[ "$(at c get /first) $(at c get /second) $(at c get /third)" = 'one two three' ]
echo "ok: $kvdb runs a three-node fleet${2:+ with $2}"
