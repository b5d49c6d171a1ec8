#!/usr/bin/env bash
# Standalone peers and then a fleet of three, all on loopback: `demo.sh start`, `demo.sh stop`. It fails if a result that it prints does
# not hold. Keep the output within two screens of 80 by 24.
#
# KVDB_DEMO_DIR        where data, logs and process ids go (.demo)
# KVDB_DEMO_HTTP_PORT  port of node 1's HTTP; nodes 2 to 6 take the next five (7101)
# KVDB_DEMO_PEER_PORT  port of node 1 for peers; likewise (7201)
# KVDB_DEMO_REDIS_PORT port of node 1 for Redis clients; nodes 2 and 3 take the next two (7301)
# KVDB_DEMO_BINARY     absolute path of a kvdb binary to run instead of building one
set -euo pipefail
cd "$(dirname "$0")/.."

readonly DIR="${KVDB_DEMO_DIR:-$PWD/.demo}"
readonly HTTP_PORT="${KVDB_DEMO_HTTP_PORT:-7101}"
readonly PEER_PORT="${KVDB_DEMO_PEER_PORT:-7201}"
readonly REDIS_PORT="${KVDB_DEMO_REDIS_PORT:-7301}"
readonly DATABASE=debian
readonly MEMBERS="1 2 3" LAPTOP=4 DESKTOP=5 SPARE=6
readonly NODES="$MEMBERS $LAPTOP $DESKTOP $SPARE"
readonly NAMES=([1]=node-1 node-2 node-3 laptop desktop spare)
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

kvdb_at() {
  local database=$DATABASE
  if [ "$1" -ge "$LAPTOP" ]; then database=notes; fi
  KVDB_SERVER="http://127.0.0.1:$(http_port "$1")" KVDB_DB="$database" "$KVDB" "${@:2}"
}

# Runs a command at a node, and shows its standard error only if it fails.
run() { kvdb_at "$@" 2>"$DIR/command.log" || die "kvdb $2 failed at ${NAMES[$1]}: $(cat "$DIR/command.log")"; }

# Prints a command, and runs it.
show() {
  prompt "$@"
  run "$@" >/dev/null
}

prompt() { printf '   %8s$ kvdb %s\n' "${NAMES[$1]}" "${*:2}"; }

# Fails unless a command's output matches a pattern. Arguments: the pattern, the node and the command.
expect() {
  local output
  output=$(run "${@:2}")
  # shellcheck disable=SC2053
  [[ $output = $1 ]] || die "kvdb ${*:3} at ${NAMES[$2]} printed '$output', expected '$1'"
}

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
  for node in $MEMBERS; do
    if [ "$(id_of "$node")" = "$1" ]; then echo "$node"; fi
  done
}

# Arguments: the node, the command and its flags.
start_node() {
  local node=$1
  nohup "$KVDB" "${@:2}" --data-dir "$DIR/node-$node" --databases '' --fleet-name "${NAMES[node]}" \
    --http-listen "127.0.0.1:$(http_port "$node")" --p2p-listen "/ip4/127.0.0.1/tcp/$(peer_port "$node")" \
    --p2p-mdns false </dev/null >>"$DIR/node-$node.log" 2>&1 &
  echo $! >"$DIR/node-$node.pid"
  disown
  wait_ready "$node"
}

start_member() { start_node "$1" up --redis-listen "127.0.0.1:$(redis_port "$1")" --redis-databases "$DATABASE"; }

kill_nodes() {
  local node pids=() end=$((SECONDS + READY_SECONDS))
  for node in "$@"; do pids+=("$(pid_of "$node")"); done
  kill -KILL "${pids[@]}"
  for node in "$@"; do
    while pid_of "$node" >/dev/null || port_is_taken "$(http_port "$node")"; do
      [ "$SECONDS" -lt "$end" ] || die "node $node still runs $READY_SECONDS s after SIGKILL"
      sleep 0.1
    done
  done
}

wait_ready() {
  local node=$1 end=$((SECONDS + READY_SECONDS))
  until serves "$node" /readyz; do
    # Not pid_of: until the new process has called exec, it still has this script's command line.
    kill -0 "$(cat "$DIR/node-$node.pid")" 2>/dev/null || die "node $node exited; see the end of $DIR/node-$node.log"
    [ "$SECONDS" -lt "$end" ] || die "node $node is not ready after $READY_SECONDS s; see $DIR/node-$node.log"
    sleep 0.1
  done
}

stop_nodes() {
  local node pid
  for node in "$@"; do
    if pid=$(pid_of "$node"); then kill -TERM "$pid" || true; fi
  done
  for node in "$@"; do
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

# shellcheck disable=SC2086
stop_all() { stop_nodes $NODES; }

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

serves() { [[ $(http_get "$@") = HTTP/1.?' 200 '* ]]; }

port_is_taken() { (exec 9<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

# The nodes that serve the database, by the view of the given one.
holders() {
  local id ids
  ids=$(kvdb_at "$1" placement "$DATABASE" 2>/dev/null | sed -n 's/^  ready //p' | tr ',' ' ')
  for id in $ids; do node_of "$id"; done | xargs
}

wait_for_three_holders() {
  local node end=$((SECONDS + EQUAL_SECONDS))
  for node in $MEMBERS; do
    until [ "$(holders "$node" | wc -w)" -eq 3 ]; do
      [ "$SECONDS" -lt "$end" ] || die "node $node sees only holders '$(holders "$node")' after $EQUAL_SECONDS s, expected three"
      sleep 0.2
    done
  done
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
  local expected=$1 node state states end=$((SECONDS + EQUAL_SECONDS))
  shift
  while :; do
    states=''
    for node in "$@"; do
      state=$(state_of "$node") || state='- -'
      states+="$state"$'\n'
    done
    if [ "$(sort -u <<<"${states%$'\n'}")" = "$expected ${state#* }" ]; then return; fi
    [ "$SECONDS" -lt "$end" ] || die "nodes $* did not converge on $expected keys within $EQUAL_SECONDS s:"$'\n'"$states"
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
  local node port ports
  for node in $NODES; do
    if pid_of "$node" >/dev/null; then
      die "a demo is already running (node $node, $DIR); stop it with: make demo-stop"
    fi
    ports=("$(http_port "$node")" "$(peer_port "$node")")
    if [ "$node" -lt "$LAPTOP" ]; then ports+=("$(redis_port "$node")"); fi
    for port in "${ports[@]}"; do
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

# Arguments: the peer that shares, the peer that subscribes, and flags of `kvdb share`.
share() { run "$1" share notes "${@:3}" | run "$2" subscribe - --timeout "${READY_SECONDS}s" >/dev/null; }

share_by_ticket() {
  start_node "$LAPTOP" peer
  start_node "$DESKTOP" peer
  prompt "$LAPTOP" share notes
  prompt "$DESKTOP" subscribe TICKET
  share "$LAPTOP" "$DESKTOP"
  show "$LAPTOP" put /todo bread --db notes
  wait_equal 1 "$LAPTOP" "$DESKTOP"
  expect bread "$DESKTOP" get /todo
  note 'The desktop reads "bread" from its own copy.'
}

write_apart() {
  local node value
  stop_nodes "$DESKTOP"
  show "$LAPTOP" put /todo milk --db notes
  stop_nodes "$LAPTOP"
  start_node "$DESKTOP" peer
  expect bread "$DESKTOP" get /todo
  show "$DESKTOP" put /todo tea --db notes
  start_node "$LAPTOP" peer
  wait_equal 1 "$LAPTOP" "$DESKTOP"
  for node in "$LAPTOP" "$DESKTOP"; do
    for value in milk tea; do expect "*\"$value\"*" "$node" siblings /todo --json; done
    expect /todo "$node" conflicts
    expect tea "$node" get /todo
  done
  note 'They reconnect and converge: both keep both values, and both read "tea".'
}

resolve_conflict() {
  local node
  show "$LAPTOP" resolve /todo --value milk,tea --db notes
  wait_equal 1 "$LAPTOP" "$DESKTOP"
  for node in "$LAPTOP" "$DESKTOP"; do
    expect '' "$node" conflicts
    expect milk,tea "$node" get /todo
  done
  note 'Both read "milk,tea", and no conflict is left.'
}

lose_a_disk() {
  show "$LAPTOP" put /rent paid --require 2 --db notes
  kill_nodes "$LAPTOP" "$DESKTOP"
  rm -r "$DIR/node-$LAPTOP"
  note "Both peers are killed (SIGKILL), and the laptop's data is deleted."
  start_node "$DESKTOP" peer
  expect paid "$DESKTOP" get /rent
  note 'The desktop restarts alone, and reads "paid".'
  note 'The laptop owned the group, so the desktop founds a new one from its copy.'
  prompt "$DESKTOP" share notes --new-group
  start_node "$SPARE" peer
  share "$DESKTOP" "$SPARE" --new-group
  wait_equal 2 "$DESKTOP" "$SPARE"
  note 'A spare machine subscribes with that ticket, and has both keys.'
}

form_fleet() {
  local node invitation
  start_member 1
  for node in 2 3; do
    invitation=$(run 1 invite)
    KVDB_FLEET_JOIN=$invitation start_member "$node"
  done
  run 3 database create "$DATABASE" >/dev/null
  wait_for_three_holders
  expect '*"require(2)"*' 3 placement "$DATABASE" --json
  expect '*"confirmed":true*' 3 put /greetings/hello 'Hello, fleet' --json
  expect 'Hello, fleet' 1 get /greetings/hello
  note 'All three hold the database, and a write waits for two disks by default.'
}

import_data() {
  scripts/demo-data.sh >"$DIR/data.ndjson"
  KEYS=$(($(wc -l <"$DIR/data.ndjson") - 1))
  mapfile -t -n "$KEYS" RECORDS <"$DIR/data.ndjson"
  run 1 import <"$DIR/data.ndjson" >/dev/null
  expect $((KEYS + 1)) 2 count /
  note "This machine's software inventory is imported: $KEYS keys."
}

kill_a_holder_during_writes() {
  local node pause longest=0 writers=()
  VICTIM=$(holders 1 | cut -d' ' -f1)
  for node in $MEMBERS; do
    : >"$DIR/confirmed-$node"
    write_until_stopped "$node" &
    writers[node]=$!
  done
  for node in $MEMBERS; do
    until [ "$(confirmed_writes "$node")" -ge "$WRITES_BEFORE_KILL" ]; do
      kill -0 "${writers[node]}" 2>/dev/null || die "the writer at node $node failed; see $DIR/writers.log"
      sleep 0.1
    done
  done
  kill_nodes "$VICTIM"
  note "${NAMES[VICTIM]} is killed (SIGKILL) while clients write through all three members."
  sleep "$SECONDS_AFTER_KILL"
  : >"$DIR/stop-writers"
  wait "${writers[VICTIM]}" || true
  for node in $MEMBERS; do
    [ "$node" != "$VICTIM" ] || continue
    wait "${writers[node]}" || die "the writer at node $node failed; see $DIR/writers.log"
    pause=$(longest_pause_ms "$node")
    longest=$((pause > longest ? pause : longest))
  done
  note "The other two keep confirming writes, at most $longest ms apart."
}

restart_the_holder() {
  local writes end
  start_member "$VICTIM"
  # The write that the kill interrupted may or may not exist. Repeating it makes the key count exact.
  write_record "$VICTIM" "$(confirmed_writes "$VICTIM")" || die "the write at node $VICTIM failed; see $DIR/writers.log"
  writes=$(cat "$DIR"/confirmed-* | wc -l)
  # shellcheck disable=SC2086
  wait_equal $((KEYS + 1 + writes)) $MEMBERS
  end=$((SECONDS + EQUAL_SECONDS))
  while [[ $(http_get 1 /v1/health) =~ member_down|under_replicated ]]; do
    [ "$SECONDS" -lt "$end" ] || die "node 1 still misses a member after $EQUAL_SECONDS s"
    sleep 0.2
  done
  note "${NAMES[VICTIM]} restarts. All copies are equal, with all $writes confirmed writes."
}

on_exit() {
  local code=$?
  [ "$code" -ne 0 ] || return 0
  # Before the nodes are started there is nothing to tidy up, and another demonstration must not be stopped.
  if [ "${STARTED:-no}" = yes ]; then
    for node in $NODES; do
      [ -e "$DIR/node-$node.log" ] || continue
      printf '\n-- last lines of %s\n' "$DIR/node-$node.log" >&2
      tail -n 5 "$DIR/node-$node.log" >&2 || true
    done
    stop_all
    printf '\ndemo: FAILED; the nodes are stopped, data and logs are in %s\n' "$DIR" >&2
  fi
}

start() {
  prepare
  if [ -z "${KVDB_DEMO_BINARY:-}" ]; then
    say 'Building kvdb (about 30 CPU minutes the first time)'
    scripts/build.sh kvdb
  fi
  [ -x "$KVDB" ] || die "$KVDB is not an executable; unset KVDB_DEMO_BINARY to build it"

  trap on_exit EXIT
  trap 'exit 130' INT TERM
  STARTED=yes
  say 'Two peers share a database by ticket'
  share_by_ticket

  say 'Each writes the same key while the other is switched off'
  write_apart
  resolve_conflict

  say 'A write that is confirmed on both disks survives the loss of one'
  lose_a_disk

  say 'A fleet of three keeps writing when a member dies'
  form_fleet
  import_data
  kill_a_holder_during_writes
  restart_the_holder

  farewell
}

farewell() {
  local node
  for node in $MEMBERS "$DESKTOP" "$SPARE"; do
    serves "$node" /ui/ || die "${NAMES[node]} serves no console; see $DIR/node-$node.log"
  done
  cat <<EOF

== Two peers and the fleet are still running
   The desktop's console: http://127.0.0.1:$(http_port "$DESKTOP")/ui
   The fleet's console:   http://127.0.0.1:$(http_port 1)/ui

   alias kvdb='$KVDB'
   kvdb put /todo jam --db notes --require 2 --server 127.0.0.1:$(http_port "$DESKTOP")
   kvdb get /todo --db notes --server 127.0.0.1:$(http_port "$SPARE")
   kvdb status --server 127.0.0.1:$(http_port 1)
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
  stop_all
  echo "demo: stopped $running nodes; data and logs stay in $DIR until the next demonstration"
}

case "${1:-}" in
  start) start ;;
  stop) stop ;;
  *) die 'usage: demo.sh start | stop' ;;
esac
