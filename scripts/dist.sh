#!/usr/bin/env bash
# Packages a kvdb binary as a tarball, as a Debian package where dpkg-dev is installed, and as a wheel where Python is.
# The binary is for this machine or for aarch64, which needs the tools of `setup.sh --aarch64`.
# Usage: dist.sh BINARY OUTPUT_DIRECTORY. DIST_COMPRESSION is the gzip and xz level, 1 to 9.
set -euo pipefail
umask 022

if [ $# -ne 2 ] || [ ! -f "$1" ] || [ ! -x "$1" ]; then
  echo 'usage: dist.sh BINARY OUTPUT_DIRECTORY, where BINARY is a kvdb executable' >&2
  exit 2
fi
mkdir -p "$2"
binary=$(realpath "$1")
out=$(realpath "$2")
repo=$(realpath "$(dirname "$0")/..")
level=${DIST_COMPRESSION:-6}
tools=$(realpath -m "${CARGO_TARGET_DIR:-$repo/target}/wheel-tools")
arch=$(uname -m) strip=strip kvdb=("$binary")
if [ "$arch" != aarch64 ] && [[ $(LC_ALL=C readelf -h "$binary") =~ Machine:\ +AArch64 ]]; then
  arch=aarch64 strip=aarch64-linux-gnu-strip kvdb=(qemu-aarch64 -L /usr/aarch64-linux-gnu "$binary")
  export DEB_HOST_ARCH=arm64 CC=aarch64-linux-gnu-gcc
  for tool in $strip qemu-aarch64; do
    command -v "$tool" >/dev/null || { echo "dist: $tool is missing; run scripts/setup.sh --aarch64" >&2 && exit 2; }
  done
fi
version=$("${kvdb[@]}" --version | cut -d ' ' -f 2)
name=kvdb-$version-linux-$arch
# Fixed timestamps make the archives reproducible.
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repo" log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

# Writes standard input to a file.
put() { install -D -m 0644 /dev/stdin "$1"; }

# Writes the units below $1, for a binary in $2. All are derived from the fleet's, so that they have one sandbox.
units() {
  local directory=$1/lib/systemd/system
  sed "s|/usr/bin/kvdb|$2/kvdb|" "$repo/packaging/kvdb.service" | put "$directory/kvdb.service"
  sed -E 's/^(Description=).*/\1kvdb standalone peer/; s/(kvdb[ -])up/\1peer/; s/kvdb\.toml/peer.toml/; s/^StateDirectory=.*/&-peer/' \
    "$directory/kvdb.service" | put "$directory/kvdb-peer.service"
  sed -E -f "$repo/packaging/relay.sed" "$directory/kvdb.service" | put "$directory/kvdb-relay.service"
}

# Writes the user unit below $1, for a binary in $2.
user_unit() {
  sed "s|/usr/bin/kvdb|$2/kvdb|" "$repo/packaging/kvdb-peer.user.service" | put "$1/lib/systemd/user/kvdb-peer.service"
}

stage() {
  install -D -s --strip-program=$strip "$binary" "$name/bin/kvdb"
  "${kvdb[@]}" man "$name/share/man/man1"
  gzip -9n "$name"/share/man/man1/*
  "${kvdb[@]}" completions bash | put "$name/share/bash-completion/completions/kvdb"
  "${kvdb[@]}" completions zsh | put "$name/share/zsh/site-functions/_kvdb"
  "${kvdb[@]}" completions fish | put "$name/share/fish/vendor_completions.d/kvdb.fish"
  units "$name" /usr/local/bin
  user_unit "$name" /usr/local/bin
  install -D -m 0644 -t "$name/share/doc/kvdb/examples" "$repo"/packaging/{kvdb,peer}.toml
  cp -r --no-preserve=mode "$repo"/{*.md,LICENSE-*,docs,monitoring} "$name/share/doc/kvdb"
  "$repo/scripts/notices.sh" "$arch-unknown-linux-gnu" | put "$name/share/doc/kvdb/THIRD-PARTY-NOTICES"
  put "$name/share/doc/kvdb/packaging/kubernetes.yaml" <"$repo/packaging/kubernetes.yaml"
  put "$name/share/doc/kvdb/clients/README.md" <"$repo/clients/README.md"
  unlink_sources "$name/share/doc/kvdb"
}

# Replaces each link to a file that is not packaged with that file's path in the repository.
unlink_sources() (
  cd "$1"
  grep -roE --include='*.md' '\]\([^):# ]+' . | sed 's/:](/ /' | sort -u | while read -r page link; do
    file=$(realpath -m --relative-to=. "${page%/*}/$link")
    if [ ! -e "$file" ] && [ -e "$repo/$file" ]; then
      sed -zEi "s|\[([^][]*)\]\(${link//./\\.}(#[^)]*)?\)|\1 (source: \`$file\`)|g" "$page"
    fi
  done
)

tarball() {
  tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" "$name" |
    gzip -n "-$level" >"archives/$name.tar.gz"
}

# The environment keeps a copy of the lock file that it was installed from.
install_wheel_tools() {
  local lock=$repo/packaging/wheel-tools.txt
  cmp -s "$lock" "$tools/installed.txt" && "$tools/bin/python" -c 'import auditwheel' && return
  python3 -m venv --clear "$tools" &&
    "$tools/bin/python" -m pip install --quiet --disable-pip-version-check -r "$lock" &&
    cp "$lock" "$tools/installed.txt"
}

# Adds the binary to the client's wheel as a script, which installers put on PATH. auditwheel derives the platform tag from
# the libraries and symbol versions that the binary needs.
wheel() {
  local python=$tools/bin/python root tag
  (cd "$repo/clients/python" && "$python" -m flit_core.wheel --outdir "$work/pure") >/dev/null
  "$python" -m wheel unpack pure/*.whl --dest unpacked >/dev/null
  root=$(echo unpacked/*)
  install -D -t "$root/${root#*/}.data/scripts" "$name/bin/kvdb"
  install -D -m 0644 -t "$root/${root#*/}.dist-info/licenses" "$name"/share/doc/kvdb/{LICENSE-*,THIRD-PARTY-NOTICES}
  sed -i "s/^Root-Is-Purelib: .*/Root-Is-Purelib: false/; s/^Tag: .*/Tag: py3-none-linux_$arch/" "$root"/*.dist-info/WHEEL
  "$python" -m wheel pack "$root" --dest-dir archives >/dev/null
  tag=$("$python" -m auditwheel show --json archives/*.whl |
    "$python" -c 'import json, sys; print(json.load(sys.stdin)["overall_tag"])')
  "$python" -m wheel tags --remove --platform-tag "$tag" archives/*.whl >/dev/null
}

debian_package() {
  local root=debian/tmp
  install -D -t $root/DEBIAN "$repo"/packaging/debian/{postinst,prerm,postrm}
  mv "$name" $root/usr
  mv $root/usr/share/zsh/{site-functions,vendor-completions}
  rm -r "${root:?}/usr/lib"
  units $root /usr/bin
  user_unit $root/usr /usr/bin
  install -D -m 0644 -t $root/etc/kvdb "$repo"/packaging/{kvdb,peer}.toml
  printf '%s\n' /etc/kvdb/{kvdb,peer}.toml >$root/DEBIAN/conffiles
  {
    printf 'Licensed under Apache 2.0 (/usr/share/common-licenses/Apache-2.0) or MIT, at your option.\n\n'
    cat "$repo/LICENSE-MIT"
    printf '\nThe notices of the libraries in the binary are in /usr/share/doc/kvdb/THIRD-PARTY-NOTICES.\n'
  } >$root/usr/share/doc/kvdb/copyright
  cp "$repo/packaging/debian/control" debian
  # A tilde sorts a pre-release before its release.
  printf 'kvdb (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' "${version/-/\~}" \
    "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -Rud "@$SOURCE_DATE_EPOCH")" >debian/changelog
  gzip -9n <debian/changelog >$root/usr/share/doc/kvdb/changelog.gz
  (cd $root && find lib usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  if [ "$arch" = "$(uname -m)" ]; then
    dpkg-shlibdeps $root/usr/bin/kvdb
  else
    dpkg-shlibdeps -l/usr/aarch64-linux-gnu/lib $root/usr/bin/kvdb
    # The target has the plain packages, and the cross libstdc++ states no version.
    sed -i -E "s/-arm64-cross|:arm64//g; s/libstdc\+\+6(,|$)/libstdc++6 (>= $("$CC" -dumpversion))\1/" debian/substvars
  fi
  dpkg-gencontrol
  dpkg-deb --root-owner-group -Zxz "-z$level" --build $root archives >/dev/null
}

mkdir archives
stage
tarball
if install_wheel_tools; then
  wheel
else
  echo 'dist: skipping the wheel; it needs Python 3.11 with venv (python3-venv), and pip must reach a package index' >&2
fi
if command -v dpkg-shlibdeps >/dev/null; then
  debian_package
else
  echo 'dist: skipping the Debian package; install dpkg-dev to build it' >&2
fi
cd archives
sha256sum kvdb* | tee SHA256SUMS
mv ./* "$out"
