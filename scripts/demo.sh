#!/usr/bin/env bash
# A fleet of three nodes on this machine, of which one is killed: `demo.sh start`, `demo.sh stop`.
#
# KVDB_DEMO_DIR        where data, logs and process ids go (.demo)
# KVDB_DEMO_HTTP_PORT  port of node 1's HTTP; nodes 2 and 3 take the next two (7101)
# KVDB_DEMO_PEER_PORT  port of node 1 for peers; likewise (7201)
# KVDB_DEMO_REDIS_PORT port of node 1 for Redis clients; likewise (7301)
# KVDB_DEMO_BINARY     absolute path of a kvdb binary to run instead of building one
set -euo pipefail
cd "$(dirname "$0")/.."

readonly DIR="${KVDB_DEMO_DIR:-$PWD/.demo}"
readonly HTTP_PORT="${KVDB_DEMO_HTTP_PORT:-7101}"
readonly PEER_PORT="${KVDB_DEMO_PEER_PORT:-7201}"
readonly REDIS_PORT="${KVDB_DEMO_REDIS_PORT:-7301}"
readonly DATABASE=debian
readonly NODES="1 2 3"
readonly READY_SECONDS=60 EQUAL_SECONDS=90
# Confirmed writes through each node before the kill.
readonly WRITES_BEFORE_KILL=20
# Longer than the default failure timeout of 6 s, so that the measurement includes the change of placement.
readonly SECONDS_AFTER_KILL=8
# Settings of the user's own node are not meant for these.
for name in "${!KVDB_@}"; do
  case "$name" in KVDB_DEMO_*) ;; *) unset "$name" ;; esac
done
KVDB="${KVDB_DEMO_BINARY:-${CARGO_TARGET_DIR:-target}/release/kvdb}"
case "$KVDB" in /*) ;; *) KVDB="$PWD/$KVDB" ;; esac
readonly KVDB

say() { printf '\n== %s\n' "$*"; }
note() { printf '   %s\n' "$*"; }
die() { printf '\ndemo: %s\n' "$*" >&2; exit 1; }

http_port() { echo $((HTTP_PORT + $1 - 1)); }
peer_port() { echo $((PEER_PORT + $1 - 1)); }
redis_port() { echo $((REDIS_PORT + $1 - 1)); }
kvdb_at() { KVDB_SERVER="http://127.0.0.1:$(http_port "$1")" KVDB_DB="$DATABASE" "$KVDB" "${@:2}"; }

# --- processes --------------------------------------------------------------------------------------------------------

# The process of a node, if it runs. The number in the file may belong to another program by now.
pid_of() {
  local pid
  pid=$(cat "$DIR/node-$1.pid" 2>/dev/null) || return 1
  case "$(tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" || ps -p "$pid" -o args= 2>/dev/null)" in
    *"$DIR/node-$1"*) echo "$pid" ;;
    *) return 1 ;;
  esac
}

# The peer id is the last word of the node's `ready` line.
id_of() { sed -n 's/^ready .* //p' "$DIR/node-$1.log" | tail -n 1; }

# The node with this identity.
node_of() {
  local node
  for node in $NODES; do
    if [ "$(id_of "$node")" = "$1" ]; then echo "$node"; fi
  done
}

start_node() {
  local node=$1
  nohup "$KVDB" up --data-dir "$DIR/node-$node" --databases '' --fleet-name "node-$node" \
    --http-listen "127.0.0.1:$(http_port "$node")" --p2p-listen "/ip4/127.0.0.1/tcp/$(peer_port "$node")" \
    --redis-listen "127.0.0.1:$(redis_port "$node")" --redis-databases "$DATABASE" \
    "${@:2}" </dev/null >>"$DIR/node-$node.log" 2>&1 &
  echo $! >"$DIR/node-$node.pid"
  disown
}

wait_ready() {
  local node=$1 end=$((SECONDS + READY_SECONDS))
  until http_get "$node" /readyz | head -n 1 | grep -q ' 200 '; do
    # Not pid_of: until the new process has called exec, it still has this script's command line.
    kill -0 "$(cat "$DIR/node-$node.pid")" 2>/dev/null || die "node $node exited; see the end of $DIR/node-$node.log"
    [ "$SECONDS" -lt "$end" ] || die "node $node is not ready after $READY_SECONDS s; see $DIR/node-$node.log"
    sleep 0.1
  done
}

stop_nodes() {
  local node pid
  for node in $NODES; do
    if pid=$(pid_of "$node"); then kill -TERM "$pid" || true; fi
  done
  for node in $NODES; do
    for _ in {1..100}; do
      pid_of "$node" >/dev/null || break
      sleep 0.1
    done
    if pid=$(pid_of "$node"); then
      note "node $node did not stop within 10 s; killing it"
      kill -KILL "$pid" || true
    fi
    rm -f "$DIR/node-$node.pid"
  done
}

# --- what the nodes hold ----------------------------------------------------------------------------------------------

# HTTP by bash alone, since a fresh machine need not have curl.
http_get() {
  local port
  port=$(http_port "$1")
  (
    exec 9<>"/dev/tcp/127.0.0.1/$port"
    printf 'GET %s HTTP/1.0\r\nHost: 127.0.0.1:%s\r\n\r\n' "$2" "$port" >&9
    cat <&9
  ) 2>/dev/null || true
}

port_is_taken() { (exec 9<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# The nodes that serve the database, by the view of the given one.
holders() {
  local id ids
  ids=$(kvdb_at "$1" placement "$DATABASE" 2>/dev/null | sed -n 's/^  ready //p' | tr ',' ' ')
  for id in $ids; do node_of "$id"; done | xargs
}

wait_for_three_holders() {
  local node end=$((SECONDS + EQUAL_SECONDS))
  for node in $NODES; do
    until [ "$(holders "$node" | wc -w)" -eq 3 ]; do
      [ "$SECONDS" -lt "$end" ] || die "node $node sees only holders '$(holders "$node")' after $EQUAL_SECONDS s, expected three"
      sleep 0.2
    done
  done
  note "served by nodes $(holders 1)"
}

# A node's "keys digest", of what it holds itself.
state_of() {
  local body
  body=$(http_get "$1" "/v1/databases" | tr -d ' \r\n')
  [[ $body =~ \"keys\":([0-9]+) ]] || return 1
  local keys=${BASH_REMATCH[1]}
  [[ $body =~ \"digest\":\"([0-9a-f]+)\" ]] || return 1
  echo "$keys ${BASH_REMATCH[1]}"
}

# Waits until the given nodes have the same number of keys, the expected one, and the same digest.
wait_equal() {
  local expected=$1 node state states row last_row='' end=$((SECONDS + EQUAL_SECONDS))
  shift
  while :; do
    states='' row=''
    for node in "$@"; do
      state=$(state_of "$node") || state='- -'
      states+="$state"$'\n'
      row+=$(printf 'node %s: %6s keys %.8s   ' "$node" "${state% *}" "${state#* }")
    done
    if [ "$row" != "$last_row" ]; then note "$row"; fi
    last_row=$row
    if [ "$(sort -u <<<"${states%$'\n'}")" = "$expected ${state#* }" ]; then
      note "equal: $expected keys, digest ${state#* }"
      return
    fi
    [ "$SECONDS" -lt "$end" ] || die "nodes $* did not converge on $expected keys within $EQUAL_SECONDS s"
    sleep 0.2
  done
}

# --- writers ----------------------------------------------------------------------------------------------------------

now_ms() { echo $(($(date +%s%N) / 1000000)); }

# Each confirmed write adds a line with its time to the node's file.
confirmed_writes() { wc -l <"$DIR/confirmed-$1"; }
longest_pause_ms() { awk 'NR > 1 && $1 - last > max { max = $1 - last } { last = $1 } END { print max + 0 }' "$DIR/confirmed-$1"; }

# Writes the n-th record of the data set through a node, under a new key. Retries until it is confirmed or the node is dead.
write_record() {
  local node=$1 n=$2 end=$((SECONDS + READY_SECONDS))
  local op="{\"put\":\"/copy/$node/$((n / KEYS))${RECORDS[n % KEYS]#'{"key":"'}"
  until kvdb_at "$node" batch <<<"$op" >/dev/null 2>>"$DIR/writers.log"; do
    pid_of "$node" >/dev/null || return 1
    [ "$SECONDS" -lt "$end" ] || return 1
  done
  now_ms >>"$DIR/confirmed-$node"
}

write_until_stopped() {
  local n=0
  until [ -e "$DIR/stop-writers" ]; do write_record "$1" $((n++)) || return 1; done
}

# --- the demonstration ------------------------------------------------------------------------------------------------

prepare() {
  local node port
  for node in $NODES; do
    if pid_of "$node" >/dev/null; then
      die "a demo is already running (node $node, $DIR); stop it with: make demo-stop"
    fi
    for port in "$(http_port "$node")" "$(peer_port "$node")" "$(redis_port "$node")"; do
      if port_is_taken "$port"; then
        die "port $port is in use by another program; choose others with KVDB_DEMO_HTTP_PORT, KVDB_DEMO_PEER_PORT and KVDB_DEMO_REDIS_PORT"
      fi
    done
  done
  # Only what an earlier demonstration made is removed.
  if [ -d "$DIR" ] && [ ! -e "$DIR/made-by-kvdb-demo" ] && [ -n "$(ls -A "$DIR")" ]; then
    die "$DIR is not empty and not from an earlier demonstration; choose another with KVDB_DEMO_DIR"
  fi
  rm -rf "$DIR"
  mkdir -p "$DIR" || die "cannot create $DIR; choose another with KVDB_DEMO_DIR"
  : >"$DIR/made-by-kvdb-demo"
}

import_data() {
  local keys started elapsed_ms
  scripts/demo-data.sh >"$DIR/data.ndjson"
  keys=$(($(wc -l <"$DIR/data.ndjson") - 1))
  note "$keys keys, for instance $(sed -n '1s/^{"key":"\([^"]*\)".*/\1/p' "$DIR/data.ndjson")"
  started=$(now_ms)
  kvdb_at 1 import --progress <"$DIR/data.ndjson"
  elapsed_ms=$(($(now_ms) - started + 1))
  note "imported into node 1 in $elapsed_ms ms, $((keys * 1000 / elapsed_ms)) keys/s"
  KEYS=$keys
  mapfile -t -n "$keys" RECORDS <"$DIR/data.ndjson"
}

form_fleet() {
  local node token
  for node in $NODES; do
    if [ "$node" = 1 ]; then
      note 'kvdb up'
      start_node 1
    else
      token=$(kvdb_at 1 invite) || die 'node 1 created no invitation'
      note "kvdb up --join \"\$(kvdb invite)\""
      start_node "$node" --join "$token"
    fi
    wait_ready "$node"
    note "  node $node: http://127.0.0.1:$(http_port "$node"), data in $DIR/node-$node"
  done
}

create_database() {
  local output
  output=$(kvdb_at 3 database create "$DATABASE") || die 'cannot create the database'
  note "$output"
}

put_one() {
  local said
  said=$(kvdb_at 3 put /greetings/hello 'Hello, fleet') || die 'the put was not confirmed'
  note "kvdb put /greetings/hello 'Hello, fleet'   at node 3 prints:"
  note "$said"
}

kill_a_holder_during_writes() {
  local node pause writers=()
  VICTIM=$(holders 1 | cut -d' ' -f1) LONGEST_PAUSE_MS=0
  for node in $NODES; do
    : >"$DIR/confirmed-$node"
    write_until_stopped "$node" &
    writers[node]=$!
  done
  for node in $NODES; do
    until [ "$(confirmed_writes "$node")" -ge "$WRITES_BEFORE_KILL" ]; do
      kill -0 "${writers[node]}" 2>/dev/null || die "the writer at node $node failed; see $DIR/writers.log"
      sleep 0.1
    done
  done
  kill -KILL "$(pid_of "$VICTIM")"
  note "killed node $VICTIM; the other two keep writing for $SECONDS_AFTER_KILL s"
  sleep "$SECONDS_AFTER_KILL"
  : >"$DIR/stop-writers"
  wait "${writers[VICTIM]}" || true
  for node in $NODES; do
    [ "$node" != "$VICTIM" ] || continue
    wait "${writers[node]}" || die "the writer at node $node failed; see $DIR/writers.log"
    pause=$(longest_pause_ms "$node")
    note "node $node: $(confirmed_writes "$node") confirmed writes, at most $pause ms apart"
    LONGEST_PAUSE_MS=$((pause > LONGEST_PAUSE_MS ? pause : LONGEST_PAUSE_MS))
  done
}

on_exit() {
  local code=$?
  [ "$code" -ne 0 ] || return 0
  # Before the nodes are started there is nothing to tidy up, and another demonstration must not be stopped.
  if [ "${STARTED:-no}" = yes ]; then
    for node in $NODES; do
      printf '\n-- last lines of %s\n' "$DIR/node-$node.log" >&2
      tail -n 5 "$DIR/node-$node.log" >&2 || true
    done
    stop_nodes
    printf '\ndemo: FAILED; the nodes are stopped, data and logs are in %s\n' "$DIR" >&2
  fi
}

start() {
  prepare
  if [ -z "${KVDB_DEMO_BINARY:-}" ]; then
    say 'Building kvdb (several minutes the first time)'
    scripts/build.sh kvdb
  fi
  [ -x "$KVDB" ] || die "$KVDB is not an executable; unset KVDB_DEMO_BINARY to build it"

  trap on_exit EXIT
  trap 'exit 130' INT TERM
  STARTED=yes
  say 'Starting a private fleet of three nodes'
  form_fleet

  say 'Creating a database with default settings: three holders, two of which confirm each write'
  create_database
  wait_for_three_holders

  say 'Writing through any node: the response lists the holders that have the write on disk'
  put_one

  say 'Importing the local software inventory through node 1, each batch confirmed by two holders'
  import_data

  say 'Killing the first holder (SIGKILL) while copies of these records are written through all three nodes'
  kill_a_holder_during_writes

  say "Restarting node $VICTIM: it catches up, and all three copies converge"
  start_node "$VICTIM"
  wait_ready "$VICTIM"
  # The write that the kill interrupted may or may not exist. Repeating it makes the key count exact.
  write_record "$VICTIM" "$(confirmed_writes "$VICTIM")" || die "the write at node $VICTIM failed; see $DIR/writers.log"
  # shellcheck disable=SC2086
  wait_equal $((KEYS + 1 + $(cat "$DIR"/confirmed-* | wc -l))) $NODES

  say "Longest pause of confirmed writes across the kill: $LONGEST_PAUSE_MS ms. No confirmed write was lost."

  farewell
}

farewell() {
  cat <<EOF

== Done: a fleet of three nodes is running, with its console at http://127.0.0.1:$(http_port 1)/ui

   To try next:

   alias kvdb='$KVDB'
   export KVDB_SERVER=http://127.0.0.1:$(http_port 1) KVDB_DB=$DATABASE
   kvdb put /greetings/hello 'Hello, world' --require 3
   kvdb get /greetings/hello --server http://127.0.0.1:$(http_port 3)
   kvdb ls /debian/shells
   kvdb members
   kvdb placement $DATABASE
   kvdb claims
   kvdb status
   curl http://127.0.0.1:$(http_port 2)/v1/databases/$DATABASE/keys/greetings/hello
   redis-cli -p $(redis_port 2) get greetings/hello

   make demo-stop
EOF
}

stop() {
  local node running=0
  for node in $NODES; do
    if pid_of "$node" >/dev/null; then running=$((running + 1)); fi
  done
  if [ "$running" -eq 0 ]; then
    echo 'demo: nothing is running'
    return
  fi
  stop_nodes
  echo "demo: stopped $running nodes; data and logs stay in $DIR until the next demonstration"
}

case "${1:-}" in
  start) start ;;
  stop) stop ;;
  *) die 'usage: demo.sh start | stop' ;;
esac
