#!/usr/bin/env bash
# Runs the aarch64 packages under qemu-user: on the golden data, in fleets with x86-64 members, and from Python.
# Usage: test-aarch64.sh PACKAGE_DIRECTORY X86_64_BINARY. Needs the tools of `setup.sh --aarch64`, and root or user namespaces.
# A private network namespace provides the ports that the golden fleets have recorded.
set -Eeuo pipefail
trap 'echo "test-aarch64: line $LINENO failed: $BASH_COMMAND" >&2' ERR
scripts=$(realpath "$(dirname "$0")")
golden=$scripts/../tests/golden

if [ $$ -ne 1 ] || [ "$1" != --isolated ]; then
  if [ $# -ne 2 ] || [ ! -f "$1/SHA256SUMS" ] || [ ! -x "$2" ]; then
    echo 'usage: test-aarch64.sh PACKAGE_DIRECTORY X86_64_BINARY, after make dist ARCH=aarch64' >&2
    exit 2
  fi
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  # Only the packages of the last build.
  (cd "$1" && sha256sum --check --quiet SHA256SUMS && awk '{ print $2 }' SHA256SUMS | xargs cp -t "$work")
  ln -s "$(realpath "$2")" "$work/x86-64"
  wheel=$(echo "$work"/kvdb_client-*-manylinux_*_aarch64.whl) tag=${wheel##*-}
  python3 -m venv "$work/venv"
  "$work/venv/bin/pip" install --quiet --disable-pip-version-check --constraint "$scripts/../tests/e2e/requirements.txt" \
    --platform "${tag%.whl}" --only-binary :all: --target "$work/wheel" "$wheel"
  as_root=()
  [ "$(id -u)" -eq 0 ] || as_root=(--map-root-user)
  unshare "${as_root[@]}" --net --pid --mount-proc --kill-child "$0" --isolated "$work"
  exit
fi

cd "$2"
work=$PWD
unset "${!KVDB_@}"
ip link set lo up
trap '[ $? -eq 0 ] || tail -n 20 ./*.log >&2' EXIT
pids=()
directories=()

await() {
  local deadline=$((SECONDS + 120))
  until "$@" >await.log 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2 && exit 1; }
    sleep 0.2
  done
}

# Replaces a binary with a script that emulates it, so that the kernel needs no binfmt_misc handler.
emulate() {
  mv "$1" "$1.elf"
  printf '#!/usr/bin/env bash\nexec qemu-aarch64 -L /usr/aarch64-linux-gnu %q "$@"\n' "$work/$1.elf" >"$1"
  chmod +x "$1"
}

# Usage: start CPU NUMBER DIRECTORY [FLAG...]. The ports are those of golden.sh.
start() {
  "$work/$1" run --data-dir "$3" --databases '' --http-listen "127.0.0.1:$((7300 + $2))" \
    --p2p-listen "/ip4/127.0.0.1/tcp/$((7305 + $2))" "${@:4}" >"node-$2.log" 2>&1 &
  pids+=($!)
  directories[$2]=$3
  await grep '^ready ' "node-$2.log"
}

stop_nodes() {
  local pid
  kill "${pids[@]}"
  for pid in "${pids[@]}"; do wait "$pid"; done
  pids=()
}

# The emulator does not tell a node which user has connected, so the CLI needs the token in its directory.
at() { KVDB_DATA_DIR=${directories[$1]} KVDB_SERVER=127.0.0.1:$((7300 + $1)) "$work/aarch64" "${@:2}"; }

has_value() { [ "$(at "$1" get "$2" --db demo)" = "$3" ]; }

# An export as release 0.8.0 and earlier wrote it.
unmarked() { sed '1s/"kvdb_export":true,//' "$1"; }

has_export() { at "$1" export --siblings --db "$(basename "$2" .ndjson)" >found && cmp <(unmarked found) <(unmarked "$2"); }

# Compares every key, value, sibling, dot, stamp and expiry.
check_exports() {
  local file
  for file in "${@:2}"; do await has_export "$1" "$file"; done
}

packages() {
  mkdir tarball
  tar -xf kvdb-*-linux-aarch64.tar.gz -C tarball --strip-components=1
  dpkg-deb --extract kvdb_*_arm64.deb debian
  [ "$(dpkg-deb --field kvdb_*_arm64.deb Architecture)" = arm64 ]
  # The target has the plain packages, not those of the cross compiler.
  [[ $(dpkg-deb --field kvdb_*_arm64.deb Depends) =~ libc6\ .*libgcc-s1\  ]]
  cmp tarball/bin/kvdb debian/usr/bin/kvdb
  cmp tarball/bin/kvdb wheel/bin/kvdb
  emulate tarball/bin/kvdb
  emulate wheel/bin/kvdb
  ln -s tarball/bin/kvdb aarch64
  ./aarch64 --version
  echo 'ok: the tarball, the Debian package and the wheel have the same aarch64 binary'
}

standalone() {
  start aarch64 0 standalone/data
  check_exports 0 standalone/{expected,after-backup}/*
  at 0 put /written aarch64 --db demo >/dev/null
  stop_nodes
  "$work/aarch64" verify --data-dir standalone/data >verify.log
  start x86-64 0 standalone/data
  has_value 0 /written aarch64
  stop_nodes
  "$work/x86-64" verify --data-dir standalone/data >verify.log

  "$work/aarch64" restore standalone/backup restored --keep-identity >restore.log
  start aarch64 0 restored
  check_exports 0 standalone/expected/*
  stop_nodes
}

fleet() {
  local node flags=() cpus=('' aarch64 x86-64 aarch64)
  local -x KVDB_TOKEN
  if [ -d fleet/tokens ]; then
    KVDB_TOKEN=$(cat fleet/tokens/root)
  else
    flags=(--fleet-members "$(paste -sd , fleet/members)" --p2p-bootstrap "$(seq -s , -f /ip4/127.0.0.1/tcp/%g 7306 7308)")
  fi
  for node in 1 2 3; do start "${cpus[node]}" $node "fleet/node-$node/data" "${flags[@]}"; done
  for node in 1 2 3; do check_exports $node fleet/expected/*; done
  for node in 1 2 3; do
    await at $node put "/written/$node" "${cpus[node]}" --db demo
    await has_value $((node % 3 + 1)) "/written/$node" "${cpus[node]}"
  done
  if [ -d fleet/replica ]; then
    start aarch64 4 fleet/replica/data
    await has_value 2 /offline unsynced
    KVDB_TOKEN='' await has_value 4 /written/2 x86-64
  fi
  stop_nodes
  for node in 1 2 3; do "$work/${cpus[node]}" verify --data-dir "fleet/node-$node/data" >verify.log; done
}

# The interpreter is this machine's; only the nodes are emulated.
python_nodes() {
  ./x86-64 up --data-dir office --http-listen 127.0.0.1:7301 --p2p-listen /ip4/127.0.0.1/tcp/7306 --databases demo >office.log 2>&1 &
  pids+=($!)
  directories[1]=office
  await at 1 put /price 7 --db demo
  INVITATION=$(at 1 invite --replica demo) PYTHONPATH=wheel venv/bin/python - <<'END'
import os

import kvdb

with kvdb.start("private") as db:
    db.put("/key", "value")
    assert db.get("/key").value == b"value"
with kvdb.start_replica("replica", os.environ["INVITATION"], database="demo") as db:
    assert db.get("/price").value == b"7"
    db.put("/sale", "paid")
    db.wait_sent(60)
END
  has_value 1 /sale paid
  stop_nodes
  echo 'ok: the wheel starts a private node, and an edge replica of an x86-64 member'
}

packages
for fixtures in "$golden"/*/standalone; do
  release=$(basename "$(dirname "$fixtures")")
  cp -r "$golden/$release" .
  # Git does not preserve the mode of private keys.
  chmod -R go= "$release"
  cd "$release"
  standalone
  fleet
  cd "$work"
  echo "ok: the golden data of $release, standalone and in a mixed fleet"
done
"$scripts/test-fleet.sh" aarch64 x86-64
"$scripts/test-fleet.sh" x86-64 aarch64
python_nodes
