#!/usr/bin/env bash
# Runs a script with the hosts admin, kv1, kv2, kv3 and app, which share a bridge and reach nothing else. Needs root.
# Each has its own network, name, /etc, /usr and /var. Its home is the directory of its name in the working directory.
#
#   KVDB_BINARY=PATH hosts.sh SCRIPT      # in SCRIPT, `on HOST COMMANDS` runs commands there

# shellcheck disable=SC2317  # The script calls the functions.
set -euo pipefail
# All hosts and their processes end with the first process of this namespace.
[ $$ -eq 1 ] || exec unshare --mount --net --pid --mount-proc --kill-child "$0" "$@"

PACKAGING=$(realpath "$(dirname "$0")/../../packaging")
export PACKAGING HOMES=$PWD BINARY=$KVDB_BINARY
unset "${!KVDB_@}"
hosts=(admin kv1 kv2 kv3 app)
declare -A init

# Exported variables last from one call to the next, as in one terminal.
on() {
  nsenter --target "${init[$1]}" --net --mount --uts bash -euo pipefail -c \
    "cd \"\$HOMES/$1\"; . ./.variables; trap 'set +x; export -p >.variables' EXIT; set -x; $2"
}

sudo() { "$@"; }

scp() {
  local target=${*: -1}
  cp "${@:1:$#-1}" "$HOMES/${target%:}/"
}

apt() {
  test "$1" = install
  test -f "$2"
  touch /usr/bin/kvdb
  mount --bind -o ro "$BINARY" /usr/bin/kvdb
  (umask 022 && install -D -m 0644 "$PACKAGING/kvdb.toml" /etc/kvdb/kvdb.toml && sh "$PACKAGING/debian/postinst" configure)
}

systemctl() {
  test "$*" = 'enable --now --no-block kvdb'
  env -i -C / setpriv --reuid kvdb --regid kvdb --clear-groups \
    sh -c "exec $(sed -n 's/^ExecStart=//p' "$PACKAGING/kvdb.service")" >>kvdb.log 2>&1 &
  echo $! >kvdb.pid
}

boot() {
  # As on a cloud machine, it differs from the name in DNS.
  hostname "host-$1"
  for directory in /etc /usr /var; do
    mkdir -p /run/"$1"/{upper,work}$directory
    mount -t overlay overlay -o "lowerdir=$directory,upperdir=/run/$1/upper$directory,workdir=/run/$1/work$directory" $directory
  done
  rm -f /etc/hosts /etc/resolv.conf
  cp /run/hosts /etc/hosts
  for directory in /etc/kvdb /var/lib/kvdb /var/backups/kvdb; do
    [ ! -e $directory ] || { echo "$directory exists; use a machine without kvdb" >&2 && exit 2; }
  done
  echo $$
  exec sleep infinity
}
export -f sudo scp apt systemctl boot

mount -t tmpfs tmpfs /run
ip link add lan up type bridge
for index in "${!hosts[@]}"; do echo "192.0.2.$((index + 1)) ${hosts[index]}"; done >/run/hosts
while read -r address host; do
  mkdir -p "$host"
  touch "$host/.variables"
  read -r "init[$host]" < <(unshare --net --mount --uts bash -euc "boot $host")
  ip link add name "to-$host" up master lan type veth peer name eth0 netns "${init[$host]}"
  on "$host" "ip link set lo up; ip address add $address/24 dev eth0; ip link set eth0 up"
done </run/hosts

# shellcheck source=/dev/null
. "$1"
