#!/usr/bin/env bash
# Packages a binary, then installs, runs, reinstalls and removes the result. Needs root on Debian or Ubuntu.
# Private namespaces and overlay mounts keep the machine's files, accounts, ports and services untouched.
set -Eeuo pipefail
trap 'echo "test-dist: line $LINENO failed: $BASH_COMMAND" >&2' ERR
scripts=$(realpath "$(dirname "$0")")

if [ $$ -ne 1 ] || [ "$1" != --isolated ]; then
  [ "$(id -u)" -eq 0 ] || { echo 'test-dist: run as root' >&2 && exit 2; }
  for path in /etc/kvdb /var/lib/kvdb /var/lib/kvdb-peer /var/backups/kvdb; do
    [ ! -e $path ] || { echo "test-dist: $path exists; use a machine without kvdb" >&2 && exit 2; }
  done
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  DIST_COMPRESSION=1 "$scripts/dist.sh" "${1:?usage: test-dist.sh BINARY}" "$work"
  # The sandbox has no network for the wheel's dependency and pytest.
  python3 -m venv "$work/venv"
  "$work/venv/bin/pip" install --quiet --disable-pip-version-check --constraint "$scripts/../tests/e2e/requirements.txt" \
    "$work"/kvdb_client-*.whl pytest
  unshare --mount --net --pid --mount-proc --kill-child "$0" --isolated "$work"
  exit
fi

cd "$2"
unset "${!KVDB_@}"
ip link set lo up
mount -t tmpfs tmpfs /run
for directory in /etc /usr /var; do
  mkdir -p /run/{upper,work}$directory
  mount -t overlay overlay -o "lowerdir=$directory,upperdir=/run/upper$directory,workdir=/run/work$directory" $directory
done
unit=/lib/systemd/system/kvdb.service

await() {
  local deadline=$((SECONDS + 60))
  until "$@" >/dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || { echo "timed out: $*" | cat service.log - >&2 && exit 1; }
    sleep 0.1
  done
}

setting() { sed -n "s/^$1=//p" $unit; }

has_notices() {
  for holder in 'Yann Collet' PUC-Rio 'Daan Leijen' 'LevelDB Authors' 'Parity Technologies'; do
    grep -q "Copyright.*$holder" "$1/THIRD-PARTY-NOTICES"
  done
}

# The manual has only documents and configuration, and each of its links to a file works.
has_manual() (
  cd "$1"
  [ -s README.md ]
  find . -regextype posix-extended -type f ! -regex '.*(\.(md|png|svg|json|ya?ml)|/(kvdb|peer)\.toml)' \
    ! -regex '\./(LICENSE-.*|THIRD-PARTY-NOTICES|copyright|changelog\.gz)' | diff /dev/null -
  grep -roE --include='*.md' '\]\([^):# ]*[./][^):# ]*[)#]' . | sed -E 's|[^/]*:\]\(||; s|.$||' | xargs ls -d >/dev/null
)

# Container images tell dpkg to skip manuals.
install_package() { dpkg --path-include='*' --install kvdb_*.deb; }

# Runs the unit's command as systemd would, but without its sandbox.
start_service() {
  : >notifications
  env -i -C / NOTIFY_SOCKET=/run/notify setpriv --reuid "$(setting User)" --regid kvdb --clear-groups --no-new-privs \
    sh -c "exec $(setting ExecStart)" >service.log 2>&1 &
  service=$!
  await grep READY=1 notifications
}

stop_service() {
  kill "$service"
  wait "$service"
  await grep STOPPING=1 notifications
}

sha256sum --check --quiet SHA256SUMS

# The wheel comes first, while no other package provides a binary.
[[ $(echo kvdb_client-*.whl) = *-py3-none-@(manylinux_*|linux)_$(uname -m).whl ]]
[ "$(PATH=$PWD/venv/bin kvdb --version)" = "kvdb $(venv/bin/pip show kvdb-client | sed -n 's/^Version: //p')" ]
cat >test_wheel.py <<'END'
import pytest

@pytest.mark.parametrize("run", [1, 2])
def test_fixture_gives_each_test_an_empty_node(kvdb_client, run):
    kvdb_client.put("/key", "value", if_absent=True)
END
PATH=/nonexistent venv/bin/pytest --quiet test_wheel.py
venv/bin/pip install --quiet --disable-pip-version-check --no-index --no-deps --target vendored kvdb_client-*.whl
PATH=/nonexistent PYTHONPATH=vendored venv/bin/python -c 'import kvdb; kvdb.start("data").put("/key", "value")'
has_notices vendored/*.dist-info/licenses
find vendored -name '*.rs' | diff /dev/null -

mkdir application
(
  cd application
  npm install --prefix . --silent --offline --no-audit --cache ../npm-cache ../kvdb-client-*.tgz
  has_notices node_modules/kvdb-client
  [ "$(node_modules/.bin/kvdb --version)" = "$(../venv/bin/kvdb --version)" ]
  node=$(command -v node)
  PATH=/nonexistent "$node" --input-type=module --eval \
    'import { startPeer } from "kvdb-client/node"; await (await startPeer("data")).put("/key", "value");'
)

install_package
has_notices /usr/share/doc/kvdb
has_manual /usr/share/doc/kvdb
[ "$(stat -c '%U:%G %a' /etc/kvdb)" = 'root:kvdb 750' ]
zgrep -q 'zone' /usr/share/man/man1/kvdb-up.1.gz
[ "$(bash -c '. /usr/share/bash-completion/completions/kvdb
  COMP_WORDS=(kvdb inv) COMP_CWORD=1; _kvdb kvdb inv kvdb; echo "${COMPREPLY[*]}"')" = invite ]
systemd-analyze verify --man=no --recursive-errors=no $unit
systemd-analyze security --offline=yes --threshold=20 $unit | tail -n 1
"$scripts/test-fleet.sh" /usr/bin/kvdb

socat -u UNIX-RECV:/run/notify,mode=666 - >>notifications &
await test -S /run/notify
start_service
await /usr/bin/kvdb put /kept value
/usr/bin/kvdb backup /var/backups/kvdb
sed -i '/^\[http\]/a tokens = [{ token = "0123456789abcdef", scopes = ["read"] }]' /etc/kvdb/kvdb.toml
MAINPID=$service sh -ec "$(setting ExecReload)"
await sh -c '/usr/bin/kvdb get /kept 2>&1 | grep -i token'
stop_service

install_package
grep -q '^tokens' /etc/kvdb/kvdb.toml
start_service
[ "$(/usr/bin/kvdb get /kept --token 0123456789abcdef)" = value ]
stop_service

unit=/lib/systemd/system/kvdb-peer.service
systemd-analyze verify --man=no --recursive-errors=no $unit
start_service
token=$(/usr/bin/kvdb token create root --scope read,write,admin --require-tokens --server 127.0.0.1:7070)
[[ $(KVDB_TOKEN=$token setpriv --reuid 65534 --regid 65534 --clear-groups /usr/bin/kvdb share notes) = kvdbticket* ]]
MAINPID=$service sh -ec "$(setting ExecReload)"
stop_service
[ -s "/var/lib/$(setting StateDirectory)/identity.key" ]

# The user unit, run by an account with a home directory.
unit=/usr/lib/systemd/user/kvdb-peer.service
systemd-analyze verify --man=no --recursive-errors=no $unit
install -d -o kvdb /run/home
as_user=(env -i -C / HOME=/run/home NOTIFY_SOCKET=/run/notify setpriv --reuid kvdb --regid kvdb --clear-groups --no-new-privs)
: >notifications
"${as_user[@]}" sh -c "exec $(setting ExecStart)" >service.log 2>&1 &
service=$!
await grep READY=1 notifications
"${as_user[@]}" /usr/bin/kvdb put /diary mine
[[ $(setpriv --reuid 65534 --regid 65534 --clear-groups /usr/bin/kvdb get /diary 2>&1) = *'another user runs this node'* ]]
"${as_user[@]}" sh -ec "$(setting ExecReload | head -n 1)"
stop_service

unit=/lib/systemd/system/kvdb-relay.service
systemd-analyze verify --man=no --recursive-errors=no $unit
env -i -C / OPTIONS='--host relay.test' setpriv --reuid "$(setting User)" --regid kvdb --clear-groups --no-new-privs \
  sh -c "exec $(setting ExecStart)" >service.log 2>&1 &
service=$!
await grep '^/dns/relay.test/tcp/7071/' service.log
kill "$service"
wait "$service"
[ -s "/var/lib/$(setting StateDirectory)/relay/identity.key" ]

dpkg --purge kvdb
for path in /usr/bin/kvdb /etc/kvdb $unit; do [ ! -e "$path" ]; done
[ -s /var/lib/kvdb/identity.key ]

tar -xf kvdb-*.tar.gz -C /usr/local --strip-components=1 --no-overwrite-dir
/usr/local/bin/kvdb --version
has_notices /usr/local/share/doc/kvdb
has_manual /usr/local/share/doc/kvdb
systemd-analyze verify --man=no --recursive-errors=no /usr/local/lib/systemd/user/kvdb-peer.service
systemd-analyze verify --man=no --recursive-errors=no /usr/local/lib/systemd/system/kvdb{,-peer,-relay}.service
echo 'ok: the wheel, the Debian package and the tarball install and run'
