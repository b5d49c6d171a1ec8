#!/usr/bin/env bash
# Writes the fixtures of a release with that release's binary: `golden.sh BINARY tests/golden/COMMIT`.
# Run it once per release. The fixtures never change afterwards; tests/tests/released.rs opens them.
#
#   standalone/{data,backup}     a node that was backed up, written to once more, and killed
#   standalone/expected          `kvdb export --siblings` of each database in the backup
#   standalone/after-backup      the same for the database that is only in the write-ahead log of `data`
#   standalone/carried           `kvdb export` without siblings, and `kvdb dag export`, of `demo` and `events`
#   fleet/node-N/{data,backup}   three invited members that were backed up and then stopped together
#   fleet/replica/data           an edge replica of `demo`, with the key /offline that it has not synced
#   fleet/till/data              a replica in a site, whose grant was narrowed while it was offline, so that it has rebased. It has set
#                                /till/b/excluded aside, and has not synced /till/a/offline; both are in `events`. It may only add
#                                keys below /till/receipts, and has added 2 to the counter /till/a/stock, which has 40 from a member
#   fleet/expected               `kvdb export --siblings` of each database
#   fleet/files                  `kvdb file ls --json` of `quorum` and `events`
#   fleet/members                the peer ids of nodes 1 to 3, one per line
#   fleet/tokens/NAME            the secrets of the tokens `root`, `hosts` (reads /hosts in `demo`) and `revoked`
#   fleet/token.json             `kvdb token list`
#   corrected/{data,backup}      a fleet of one that was founded with its clock two hours ahead, so that it has an offset
#   corrected/expected           `kvdb export --siblings` of `demo`
#   group/NAME/data              the peers of the ownerless group `notes`: `founder` and `writer`, a `reader`, a `removed` node with the
#                                refused key /refused, and a node that was removed and then `readmitted`
#   group/NAME/expected          `kvdb export --siblings` at that peer; subscribers.json is its `kvdb subscribers`, and tickets.json a
#                                writer's `kvdb tickets`
#   group/tickets/NAME           `write` and `revoked` from the founder, and `read` from the writer. They name the other writers, and last
#                                for a year from the Unix time in group/time. The writer has revoked `revoked`; a removal has ended `void`
#   owned/NAME/data              the `owner`, a `writer`, a `reader` and a `removed` node of the owned group `notes`, each with
#                                subscribers.json; owned/expected is the export of the first three
#   owned/tickets/NAME           `write`, `read` and `revoked`, all unused; they last for a year from owned/time
#   files/NAME/data              `desktop` and `laptop`, the writers of `notes`, which has files in every state; see `fill_files`.
#                                Beside it are that peer's `kvdb file ls --json` and `kvdb trash --json`, as of files/time
#   files/desktop/backup         its backup, with the trash
#   files/expected               `kvdb export --siblings` at both
#   files/carried                `kvdb export` without siblings, and `kvdb dag export`
#   open/NAME/data               `first` and `second` ran `kvdb run` without restricting their peers, and have synced `demo`. They have
#                                saved each other's addresses. open/peers has their peer ids, and open/expected their export
#   private/data                 a peer that was started with `--private`, and has the key /secret
#   air-gap/NAME/data            `near` shares `notes`, and has admitted `far` by its peer id. `far` has not used its ticket yet
#   air-gap/expected             `kvdb export --siblings` at `near`
#   air-gap/notes.car            `kvdb dag export` at `near`
#   air-gap/tickets/NAME         `far` is that ticket; `left` is from a writer that has unsubscribed, and lasts a year from air-gap/time
#
# `demo` and `quorum` have data of format version 2: touched values, and in the fleet also ballots and a block without ops.
# `events` has four partitions, which need format version 3. Format version 4 has the fleet's voters, the replicas' records, and blocks
# that omit their large values, of which /overwritten has left its row. Format version 6 has the groups' cutoffs and revocations.
# The fleet's `demo` and `quorum` have had a retry of each key below /settled, which leaves a settlement at protocol level 7, and a
# fence at level 8. Format version 7 has the trash and the groups' owners.
#
# Needs a C compiler. The fixtures contain private keys and tokens. Never use them outside tests.
# KVDB_GOLDEN_PORT is the first of the twenty loopback ports used (7300); the test expects the default.
# Older binaries lack commands that this script uses; their fixtures come from the script as of the following release.
set -euo pipefail

die() { printf 'golden: %s\n' "$*" >&2; exit 1; }

[ $# -eq 2 ] || die 'usage: golden.sh BINARY OUTPUT_DIRECTORY'
[ -x "$1" ] || die "$1 is not an executable; pass the release's kvdb binary"
[ ! -e "$2" ] || die "$2 exists, and released fixtures must not change; choose a new directory"
BINARY=$(realpath "$1") OUTPUT=$(realpath -m "$2") WORK=$(mktemp -d) ROOT=$(realpath "$(dirname "$0")/..")
readonly BINARY OUTPUT WORK ROOT PORT="${KVDB_GOLDEN_PORT:-7300}" TIMEOUT_SECONDS=120 CHUNK_BYTES=524288
unset "${!KVDB_@}"
PIDS=()

stop_nodes() {
  [ "${#PIDS[@]}" -gt 0 ] || return 0
  kill "-$1" "${PIDS[@]}" || true
  wait "${PIDS[@]}" 2>/dev/null || true
  PIDS=()
}

stop_last_node() {
  kill "${PIDS[-1]}"
  wait "${PIDS[-1]}"
  unset 'PIDS[-1]'
}
trap 'stop_nodes KILL; rm -rf "$WORK"' EXIT

# Node 0 is the standalone node or the fleet of one; nodes 1 to 3 are the fleet, and node 4 is each of its replicas in turn.
# Nodes 10 to 14 are the peers of each group in turn.
at() { KVDB_SERVER="http://127.0.0.1:$((PORT + $1))" "$BINARY" "${@:2}"; }
peer_address() { echo "/ip4/127.0.0.1/tcp/$((PORT + 5 + $1))"; }

retry() {
  local end=$((SECONDS + TIMEOUT_SECONDS))
  until "$@" >"$WORK/retry.log" 2>&1; do
    [ "$SECONDS" -lt "$end" ] || die "'$*' still fails after $TIMEOUT_SECONDS s: $(tail -n 5 "$WORK"/*.log)"
    sleep 0.2
  done
}

# The data directory is relative because backups record it as it was configured.
start_node() {
  local node=$1 home=$2 command=$3
  mkdir -p "$home"
  # The log of an earlier run says "ready" until the background job opens it.
  rm -f "$WORK/node-$node.log"
  (cd "$home" && exec "$BINARY" "$command" --data-dir data --databases '' --http-listen "127.0.0.1:$((PORT + node))" \
    --p2p-listen "$(peer_address "$node")" "${@:4}") >"$WORK/node-$node.log" 2>&1 &
  PIDS+=($!)
  retry grep -q '^ready ' "$WORK/node-$node.log"
}

dot_of() { at "$1" export --siblings | grep -F "{\"key\":\"$2\"" | sed 's/.*"dot":"\([^"]*\)".*/\1/'; }

fill() {
  local node=$1 n
  local -x KVDB_DB=$2
  at "$node" put /touched/extended 'in 99 years' --ttl 1h
  # A fleet refuses touches until all members are known to support format version 2, which agreement needs too.
  retry at "$node" touch /touched/extended --ttl 36135d
  at "$node" put /touched/twice 'never expires'
  at "$node" touch /touched/twice --ttl 1h
  at "$node" touch /touched/twice --no-ttl
  for n in swapped deleted; do at "$node" put "/conditional/$n" first --if-absent; done
  at "$node" put /conditional/swapped second --if-match "$(dot_of "$node" /conditional/swapped)"
  at "$node" rm /conditional/deleted --if-match "$(dot_of "$node" /conditional/deleted)"
  at "$node" put /requested once --request 01010101010101010101010101010101
  at "$node" rm /absent --request 02020202020202020202020202020202 2>&1 || [ $? -eq 1 ]
  for n in {10..29}; do at "$node" put "/hosts/$n" "$KVDB_DB host $n"; done
  for n in {10..14}; do at "$node" rm "/hosts/$n"; done
  at "$node" put /hosts/10 'deleted and written again'
  at "$node" put /hosts/15 overwritten
  at "$node" put /empty ''
  at "$node" put '/città/東京 1' unicode
  at "$node" put /expires 'in 99 years' --ttl 36135d
  at "$node" put /lock taken --if-absent
  printf '\0\1\376\377' | at "$node" put /binary -
  printf '%s\n' '{"put":"/batch/a","value":"1"}' '{"put":"/batch/b","value":"2"}' '{"delete":"/hosts/29"}' | at "$node" batch
  for n in 1 2; do printf '{"put":"/siblings","value":"%s","seen":[]}\n' "$n" | at "$node" batch; done
  # 40 kB: stored in a blob file, and too large for gossip.
  printf '0123456789%.0s' {1..4000} | at "$node" put /large -
  at "$node" touch /large --ttl 36135d
  printf 'retained%.0s' {1..200} | at "$node" put /overwritten -
  at "$node" put /overwritten small
  at "$node" counter add /counter 7
} >/dev/null

# Retries a put after a delete, after another put, and with an expiry.
settle_retries() {
  local node=$1 attempt
  local -x KVDB_DB=$2
  for attempt in first retry; do
    at "$node" put /settled/deleted once --request 03030303030303030303030303030303
    at "$node" put /settled/replaced once --request 04040404040404040404040404040404
    at "$node" put /settled/expiring once --request 05050505050505050505050505050505 --ttl 36135d
    if [ "$attempt" = first ]; then
      at "$node" rm /settled/deleted
      at "$node" put /settled/replaced later
    fi
  done
  # An import is the only batch that the holders do not agree on.
  printf '{"key":"/imported/%s","value":"1"}\n' a b | at "$node" import -
} >/dev/null

fill_partitions() {
  local node=$1 n
  local -x KVDB_DB=events
  retry at "$node" database create events --partitions 4 --partition-depth 2
  for n in {10..29}; do retry at "$node" put "/user/$n/name" "user $n"; done
  at "$node" rm /user/10/name
  at "$node" put /user/11/lock taken --if-absent --ttl 36135d
  printf '%s\n' '{"put":"/user/12/cart","value":"1"}' '{"delete":"/user/12/name"}' | at "$node" batch
} >/dev/null

export_databases() {
  local node=$1 to=$2 database
  mkdir "$to"
  for database in "${@:3}"; do at "$node" export --siblings --db "$database" >"$to/$database.ndjson"; done
}

export_for_carrying() {
  local node=$1 to=$2 database
  mkdir "$to"
  for database in "${@:3}"; do
    at "$node" export --db "$database" >"$to/$database.ndjson"
    at "$node" dag export --db "$database" >"$to/$database.car"
  done
}

# Arguments: a word and a length. The word is repeated on lines of its own, which compresses well.
content() { head -c "$2" < <(yes "$1"); }
# Arguments: the node, the key, and those of `content`.
put_file() { content "$3" "$4" | at "$1" file put "$2" -; }
first_chunk() { at "$1" ls "$2" | grep /00000000- | sed -n 1p; }
has_upload() { at "$1" file ls "$2" | cut -f 2,4 | grep -Fx "$CHUNK_BYTES"$'\t'unfinished; }

# Ends the connection after the first chunk of `content unfinished 700000`.
interrupt_upload() {
  local node=$1 key=$2 socket
  exec {socket}<>"/dev/tcp/127.0.0.1/$((PORT + node))"
  printf 'PUT /v1/databases/%s/files%s HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 700000\r\n\r\n' "$KVDB_DB" "$key" >&"$socket"
  content unfinished 600000 >&"$socket"
  retry has_upload "$node" "$key"
  exec {socket}>&-
}

fill_fleet_files() {
  local -x KVDB_DB=quorum
  put_file 1 /files/complete complete 2000
  put_file 2 /files/empty empty 0
  interrupt_upload 3 /files/unfinished
  KVDB_DB=events put_file 1 /user/13/photo photo 2000
}

standalone() {
  local database
  "$BINARY" init --data-dir standalone/data
  start_node 0 standalone run
  for database in demo empty recreated dropped; do at 0 database create "$database"; done
  fill 0 demo
  fill_partitions 0
  for database in recreated dropped; do
    at 0 put /old dropped --db "$database"
    at 0 drop "$database" --yes
  done
  at 0 database create recreated
  at 0 put /new 'second generation' --db recreated
  export_databases 0 standalone/expected demo empty events recreated
  export_for_carrying 0 standalone/carried demo events
  at 0 backup standalone/backup
  at 0 database create recent
  at 0 put /recent 'only in the write-ahead log' --db recent
  export_databases 0 standalone/after-backup recent
  stop_nodes KILL
}

has_ready_holders() { [ "$(at "$1" placement "$2" | sed -n 's/^  ready //p' | tr ',' ' ' | wc -w)" -eq "$3" ]; }
has_expected_contents() { at "$1" export --siblings --db "$2" | cmp - "fleet/expected/$2.ndjson"; }
has_excluded_write() { at 4 replicas excluded --db events | grep -F /till/b/excluded; }

till() {
  local members=("${PIDS[@]}")
  start_node 4 fleet/till up --fleet-name till --join "$(at 1 invite --replica events --writable events:/till/a --writable events:/till/b \
    --add-only events:/till/receipts --site shop)"
  retry at 4 put /till/a/synced 1 --db events
  at 4 put /till/receipts/1 paid --db events
  at 1 counter add /till/a/stock 40 --db events
  at 4 counter add /till/a/stock 2 --db events
  retry at 4 wait
  stop_last_node
  at 1 replicas grant shop --writable events:/till/a --add-only events:/till/receipts
  # The till must write before it learns of its new grant.
  kill -STOP "${members[@]}"
  start_node 4 fleet/till up --fleet-name till
  at 4 put /till/b/excluded 2 --db events
  at 4 put /till/a/kept 3 --db events
  kill -CONT "${members[@]}"
  retry has_excluded_write
  retry at 1 get /till/a/kept --db events
  stop_last_node
}

fleet() {
  local node database
  start_node 1 fleet/node-1 up --fleet-name node-1 --fleet-zone zone-1
  for node in 2 3; do
    start_node "$node" "fleet/node-$node" up --fleet-name "node-$node" --fleet-zone "zone-$node" --join "$(at 1 invite --ttl 365d)"
    retry at "$node" members
  done
  for node in 1 2 3; do peer_id "$node"; done >fleet/members
  for database in demo empty dropped; do retry at 1 database create "$database"; done
  retry at 1 drop empty --yes
  retry at 1 database create empty
  retry at 1 database create quorum --holders 3 --durability 'require(2)'
  for node in 1 2 3; do
    for database in demo empty dropped quorum; do retry has_ready_holders "$node" "$database" 3; done
  done
  at 1 put /old dropped --db dropped
  at 1 drop dropped --yes
  fill 1 demo
  fill 2 quorum
  settle_retries 1 demo
  settle_retries 2 quorum
  fill_partitions 3
  fill_fleet_files
  till
  for node in 1 2 3; do
    at "$node" put "/via/$node" "node $node" --db demo
    at "$node" put "/via/$node" "node $node" --db quorum --require 3
  done
  at 1 put /purged secret --db quorum
  at 1 purge /purged --db quorum
  start_node 4 fleet/replica up --fleet-name replica --join "$(at 1 invite --replica demo)"
  retry at 4 put /via/replica edge --db demo
  retry at 1 get /via/replica --db demo
  export_databases 1 fleet/expected demo empty events quorum
  retry has_expected_contents 4 demo
  mkdir fleet/files fleet/tokens
  for database in events quorum; do at 1 file ls --json --db "$database" >"fleet/files/$database.json"; done
  at 1 token create root --scope read,write,admin --require-tokens >fleet/tokens/root
  local -x KVDB_TOKEN
  KVDB_TOKEN=$(cat fleet/tokens/root)
  at 2 token create hosts --scope read --db demo --prefix /hosts >fleet/tokens/hosts
  at 3 token create revoked --scope read >fleet/tokens/revoked
  at 3 token revoke revoked
  at 3 token list --json >fleet/token.json
  for node in 1 2 3; do
    for database in demo empty events quorum; do retry has_expected_contents "$node" "$database"; done
  done
  for node in 1 2 3; do at "$node" backup "fleet/node-$node/backup"; done
  at 1 placement
  stop_nodes TERM
  unset KVDB_TOKEN
  start_node 4 fleet/replica up --fleet-name replica
  at 4 put /offline unsynced --db demo
  stop_nodes TERM
  start_node 4 fleet/till up --fleet-name till
  at 4 put /till/a/offline unsynced --db events
  stop_nodes TERM
}

has_offset() { [ "$(cut -d' ' -f5 corrected/data/fleet-time)" = -7200000 ]; }

corrected() {
  cc -std=c23 -shared -fPIC -o "$WORK/clock.so" "$ROOT/tests/c/clock.c"
  # 7,200,000 ms, and no hidden time, as little-endian integers.
  printf '\0\335\155\0\0\0\0\0\0\0\0\0\0\0\0\0' >"$WORK/clock"
  LD_PRELOAD=$WORK/clock.so FAULTY_CLOCK_CONTROL=$WORK/clock start_node 0 corrected up --fleet-name corrected
  retry at 0 database create demo
  retry test -e corrected/data/fleet-time
  dd if=/dev/zero of="$WORK/clock" bs=16 count=1 conv=notrunc status=none
  retry has_offset
  retry at 0 put /expires 'in 99 years' --ttl 36135d --db demo
  export_databases 0 corrected/expected demo
  at 0 backup corrected/backup
  stop_nodes TERM
}

has_subscribers() { [ "$(at "$1" subscribers notes | grep -c 'link=connected lacks_blocks=0')" -eq "$2" ]; }
is_removed() { at "$1" subscribers notes --json | grep -E '"right": ?"removed"'; }
peer_id() { sed -n 's/^ready .* //p' "$WORK/node-$1.log"; }
lacks_ticket() { [[ $(at "$1" tickets notes) != *"$2"* ]]; }
await_group() { for peer in "$@"; do retry has_subscribers "$peer" $(($# - 1)); done; }

group() {
  local node others revoked_id names=([10]=founder [11]=writer [12]=reader [13]=removed [14]=readmitted)
  local -x KVDB_DB=notes
  for node in 10 11 12 14 13; do start_node "$node" "group/${names[node]}" peer --name "${names[node]}"; done
  mkdir group/tickets
  at 10 share notes --ttl 365d >group/tickets/void
  for node in 11 13 14; do at "$node" subscribe - --timeout 2m <group/tickets/void; done
  at 11 share notes --read-only | at 12 subscribe - --timeout 2m
  fill 10 notes
  for node in 11 13 14; do at "$node" put "/via/${names[node]}" accepted; done
  await_group 10 11 12 13 14
  at 10 subscribers notes --remove "$(peer_id 14)"
  retry is_removed 14
  await_group 10 11 12 13
  at 11 share notes | at 14 subscribe - --timeout 2m
  at 14 put /via/readmitted again
  await_group 10 11 12 13 14
  stop_last_node
  at 11 subscribers notes --remove "$(peer_id 13)"
  at 11 put /after/removal secret
  await_group 10 11 12 14
  # The node must write before it learns of its removal.
  others=("${PIDS[@]}")
  kill -STOP "${others[@]}"
  start_node 13 group/removed peer --name removed
  at 13 put /refused 'written after the removal'
  kill -CONT "${others[@]}"
  retry is_removed 13
  await_group 10 11 12 14
  # The founder hears of the revocation from another writer.
  at 10 share notes --ttl 365d >group/tickets/revoked
  revoked_id=$(at 10 tickets notes | cut -d' ' -f2)
  at 11 tickets notes --revoke - <group/tickets/revoked
  retry lacks_ticket 10 "$revoked_id"
  at 10 share notes --ttl 365d >group/tickets/write
  at 11 share notes --ttl 365d --read-only >group/tickets/read
  for node in "${!names[@]}"; do
    export_databases "$node" "group/${names[node]}/expected" notes
    at "$node" subscribers notes --json >"group/${names[node]}/subscribers.json"
  done
  for node in 10 11 14; do at "$node" tickets notes --json >"group/${names[node]}/tickets.json"; done
  stop_nodes TERM
  date +%s >group/time
}

has_export() { at "$1" export --siblings | cmp - "$2/$KVDB_DB.ndjson"; }

owned() {
  local node names=([10]=owner [11]=writer [12]=reader [13]=removed)
  local -x KVDB_DB=notes
  for node in "${!names[@]}"; do start_node "$node" "owned/${names[node]}" peer --name "${names[node]}"; done
  at 10 share notes --owned | at 11 subscribe - --timeout 2m
  at 10 share notes --read-only | at 12 subscribe - --timeout 2m
  at 10 share notes | at 13 subscribe - --timeout 2m
  fill 10 notes
  for node in 11 13; do at "$node" put "/via/${names[node]}" accepted; done
  await_group 10 11 12 13
  at 10 subscribers notes --remove "$(peer_id 13)"
  retry is_removed 13
  at 11 put /after/removal secret
  mkdir owned/tickets
  at 10 share notes --ttl 365d >owned/tickets/revoked
  at 10 tickets notes --revoke - <owned/tickets/revoked
  at 10 share notes --ttl 365d >owned/tickets/write
  at 10 share notes --ttl 365d --read-only >owned/tickets/read
  await_group 10 11 12
  export_databases 11 owned/expected notes
  for node in 10 12; do retry has_export "$node" owned/expected; done
  for node in "${!names[@]}"; do at "$node" subscribers notes --json >"owned/${names[node]}/subscribers.json"; done
  stop_nodes TERM
  date +%s >owned/time
}

# Node 10 is the desktop, and node 11 the laptop.
fill_files() {
  local key
  put_file 10 /complete/chunks chunks $((CHUNK_BYTES + 1000))
  put_file 10 /complete/small small 100
  put_file 11 /complete/small/nested nested 2000
  put_file 11 /complete/empty empty 0
  put_file 11 '/complete/città 東京' unicode 2000
  printf '\0\1\376\377' | at 10 file put /complete/binary -
  put_file 10 /with-value file 2000
  at 10 put /with-value value
  for key in replaced replacing deleted; do put_file 10 "/$key" "$key" 2000; done
  put_file 10 /damaged damaged $((CHUNK_BYTES + 1000))
  put_file 10 /deleted-empty empty 0
  await_group 10 11
  at 11 pause notes
  for key in conflict deleted-conflict damaged-conflict; do
    put_file 10 "/$key" desktop 2000
    put_file 11 "/$key" laptop 3000
  done
  at 11 rm "$(first_chunk 11 /damaged-conflict)"
  at 11 subscribe notes --timeout 2m
  await_group 10 11
  put_file 11 /replaced later 3000
  for key in deleted deleted-empty deleted-conflict; do at 10 file rm "/$key"; done
  at 10 rm "$(first_chunk 10 /damaged)"
  interrupt_upload 10 /unfinished
  interrupt_upload 11 /replacing
} >/dev/null

fill_trash() {
  local key n
  for key in deleted replaced expiring card card/comment; do at 10 put "/lost/$key" "first $key"; done
  content large 2000 | at 10 put /lost/large -
  for n in 1 2; do printf '{"put":"/lost/siblings","value":"%s","seen":[]}\n' "$n" | at 10 batch; done
  await_group 10 11
  for key in deleted large siblings; do at 11 rm "/lost/$key"; done
  for n in second third; do at 10 put /lost/replaced "$n replaced"; done
  at 10 touch /lost/expiring --ttl 36135d
  printf '%s\n' '{"delete":"/lost/card"}' '{"delete":"/lost/card/comment"}' | at 10 batch
} >/dev/null

files() {
  local node names=([10]=desktop [11]=laptop)
  local -x KVDB_DB=notes
  for node in 10 11; do start_node "$node" "files/${names[node]}" peer --name "${names[node]}"; done
  at 10 share notes | at 11 subscribe - --timeout 2m
  fill_files
  fill_trash
  await_group 10 11
  export_databases 10 files/expected notes
  retry has_export 11 files/expected
  export_for_carrying 10 files/carried notes
  for node in 10 11; do
    at "$node" file ls --json >"files/${names[node]}/files.json"
    at "$node" trash --json >"files/${names[node]}/trash.json"
  done
  at 10 backup files/desktop/backup
  stop_nodes TERM
  date +%s >files/time
}

open_nodes() {
  local node
  local -x KVDB_DB=demo
  start_node 10 open/first run
  start_node 11 open/second run --p2p-bootstrap "$(peer_address 10)"
  for node in 10 11; do at "$node" database create demo; done
  fill 10 demo
  retry at 11 put /via/second accepted --require 2
  export_databases 10 open/expected demo
  retry has_export 11 open/expected
  retry grep -F "$(peer_id 11)" open/first/data/peers
  retry grep -F "$(peer_id 10)" open/second/data/peers
  for node in 10 11; do peer_id "$node"; done >open/peers
  stop_nodes TERM
}

private() {
  start_node 10 private peer --private
  local -x KVDB_TOKEN
  KVDB_TOKEN=$(cat private/data/token)
  at 10 database create notes
  at 10 put /secret mine --db notes
  stop_nodes TERM
}

air_gap() {
  local -x KVDB_DB=notes
  start_node 11 air-gap/far peer --name far
  stop_last_node
  start_node 10 air-gap/near peer --name near
  start_node 12 "$WORK/left" peer --name left
  mkdir air-gap/tickets
  at 10 share notes | at 12 subscribe - --timeout 2m
  at 12 put /via/left accepted
  await_group 10 12
  at 12 share notes --ttl 365d >air-gap/tickets/left
  at 12 unsubscribe notes
  at 10 share notes --peer "$(peer_id 11)" >air-gap/tickets/far
  export_databases 10 air-gap/expected notes
  at 10 dag export >air-gap/notes.car
  stop_nodes TERM
  date +%s >air-gap/time
}

mkdir "$WORK/fixtures"
cd "$WORK/fixtures"
standalone
fleet
corrected
group
owned
files
open_nodes
private
air_gap
# These files describe the machine, not the data.
find . -path '*/data/*' \( -name 'LOG*' -o -name 'OPTIONS-*' -o -name LOCK -o -name kvdb.lock -o -name kvdb.toml \) -delete
# These would make tests dial the ports of this run. The open nodes have no other record of each other's addresses.
find . -path '*/data/peers' ! -path './open/*' -delete
if grep -rlF "$WORK" .; then die 'the files above contain a path of this machine'; fi
cp -R . "$OUTPUT"
echo "golden: wrote $OUTPUT"
