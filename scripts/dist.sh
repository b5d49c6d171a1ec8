#!/usr/bin/env bash
# Packages a kvdb binary as a tarball, as a Debian package where dpkg-dev is installed, as a wheel where Python is,
# and as an npm package where npm is.
# The binary is for this machine or for aarch64, which needs the tools of `setup.sh --aarch64`.
# A binary for Windows becomes a zip archive, a wheel and an npm package. That needs the tools of `setup.sh --windows`, but does not run the binary.
# Usage: dist.sh BINARY OUTPUT_DIRECTORY. DIST_COMPRESSION is the level of compression, 1 to 9.
# With DIST_PORTABLE=1, a Linux binary must pass check-portable.sh. Otherwise, one that needs newer libraries only gets a warning.
set -euo pipefail
umask 022

readonly GLIBC=2.28

if [ $# -ne 2 ] || [ ! -f "$1" ] || [[ ! -x $1 && $1 != *.exe ]]; then
  echo 'usage: dist.sh BINARY OUTPUT_DIRECTORY, where BINARY is a kvdb executable' >&2
  exit 2
fi
mkdir -p "$2"
binary=$(realpath "$1")
out=$(realpath "$2")
repo=$(realpath "$(dirname "$0")/..")
level=${DIST_COMPRESSION:-6}
tools=$(realpath -m "${CARGO_TARGET_DIR:-$repo/target}/wheel-tools")
portable=${DIST_PORTABLE:-0}

# Arguments: the flag of setup.sh that installs the tools, and the tools.
require() {
  local tool
  for tool in "${@:2}"; do
    command -v "$tool" >/dev/null || { echo "dist: $tool is missing; run scripts/setup.sh $1" >&2 && exit 2; }
  done
}

system=linux arch=$(uname -m) strip=strip kvdb=("$binary")
if [[ $1 = *.exe ]]; then
  system=windows arch=x86_64 strip=x86_64-w64-mingw32-strip
  require --windows $strip x86_64-w64-mingw32-objdump zip
elif [ "$arch" != aarch64 ] && [[ $(LC_ALL=C readelf -h "$binary") =~ Machine:\ +AArch64 ]]; then
  arch=aarch64 strip=aarch64-linux-gnu-strip kvdb=(qemu-aarch64 -L /usr/aarch64-linux-gnu "$binary")
  export DEB_HOST_ARCH=arm64 CC=aarch64-linux-gnu-gcc
  require --aarch64 $strip qemu-aarch64
fi
if [ $system = windows ]; then
  version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$repo/Cargo.toml")
else
  version=$("${kvdb[@]}" --version | cut -d ' ' -f 2)
fi
name=kvdb-$version-$system-$arch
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

check_linux() {
  if [ "$portable" = 1 ]; then
    "$repo/scripts/check-portable.sh" "$binary"
  elif ! "$repo/scripts/check-portable.sh" --symbols "$binary"; then
    echo 'dist: warning: these packages will not run on older distributions; those of a plain "make dist" do' >&2
  fi
}

# A DLL of the compiler, such as libstdc++-6.dll, would be missing on the user's machine.
check_windows() {
  local headers foreign
  local known='advapi32|api-ms-win-.*|bcrypt|bcryptprimitives|combase|crypt32|dbghelp|iphlpapi|kernel32|ktmw32|msvcrt|ncrypt'
  known+='|ntdll|ole32|oleaut32|psapi|rpcrt4|secur32|shell32|shlwapi|ucrtbase|user32|userenv|ws2_32'
  headers=$(LC_ALL=C x86_64-w64-mingw32-objdump --private-headers "$binary")
  [[ $headers = *'file format pei-x86-64'* ]] || { echo "dist: $binary is not a program for Windows on x86-64" >&2 && exit 1; }
  foreign=$(awk -v known="^($known)[.]dll$" '/DLL Name:/ && tolower($3) !~ known { printf " %s", $3 }' <<<"$headers")
  if [ -n "$foreign" ]; then
    echo "dist: $binary needs$foreign; build it with scripts/cross.sh, or add a DLL that is part of Windows to $0" >&2
    exit 1
  fi
  grep -qaF "$version" "$binary" || { echo "dist: $binary is not kvdb $version, the version of this checkout" >&2 && exit 1; }
}

# Writes the manual, the examples and the licences to $1, for the Rust target $2.
stage_documents() {
  install -D -m 0644 -t "$1/examples" "$repo"/packaging/{kvdb,peer}.toml
  cp -r --no-preserve=mode "$repo"/{*.md,LICENSE-*,docs,monitoring} "$1"
  "$repo/scripts/notices.sh" "$2" | put "$1/THIRD-PARTY-NOTICES"
  put "$1/packaging/kubernetes.yaml" <"$repo/packaging/kubernetes.yaml"
  put "$1/packaging/kubernetes.md" <"$repo/packaging/kubernetes.md"
  put "$1/clients/README.md" <"$repo/clients/README.md"
  unlink_sources "$1"
}

stage_windows() {
  program=$name/kvdb.exe documents=$name
  install -D -s --strip-program=$strip "$binary" "$program"
  stage_documents "$documents" x86_64-pc-windows-gnu
}

stage_linux() {
  program=$name/bin/kvdb documents=$name/share/doc/kvdb
  install -D -s --strip-program=$strip "$binary" "$program"
  "${kvdb[@]}" man "$name/share/man/man1"
  gzip -9n "$name"/share/man/man1/*
  "${kvdb[@]}" completions bash | put "$name/share/bash-completion/completions/kvdb"
  "${kvdb[@]}" completions zsh | put "$name/share/zsh/site-functions/_kvdb"
  "${kvdb[@]}" completions fish | put "$name/share/fish/vendor_completions.d/kvdb.fish"
  units "$name" /usr/local/bin
  user_unit "$name" /usr/local/bin
  stage_documents "$documents" "$arch-unknown-linux-gnu"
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

zip_archive() {
  find "$name" -exec touch -d "@$SOURCE_DATE_EPOCH" {} +
  find "$name" -type f | LC_ALL=C sort | TZ=UTC zip -q -X "-$level" -@ "archives/$name.zip"
}

# The environment keeps a copy of the lock file that it was installed from.
install_wheel_tools() {
  local lock=$repo/packaging/wheel-tools.txt
  cmp -s "$lock" "$tools/installed.txt" && "$tools/bin/python" -c 'import auditwheel' && return
  python3 -m venv --clear "$tools" &&
    "$tools/bin/python" -m pip install --quiet --disable-pip-version-check -r "$lock" &&
    cp "$lock" "$tools/installed.txt"
}

# Adds the binary to the client's wheel as a script, which installers put on PATH. For Linux, auditwheel derives the platform tag
# from the libraries and symbol versions that the binary needs.
wheel() {
  local python=$tools/bin/python root tag=linux_$arch
  [ $system = linux ] || tag=win_amd64
  (cd "$repo/clients/python" && "$python" -m flit_core.wheel --outdir "$work/pure") >/dev/null
  "$python" -m wheel unpack pure/*.whl --dest unpacked >/dev/null
  root=$(echo unpacked/*)
  install -D -t "$root/${root#*/}.data/scripts" "$program"
  install -D -m 0644 -t "$root/${root#*/}.dist-info/licenses" "$documents"/{LICENSE-*,THIRD-PARTY-NOTICES}
  sed -i "s/^Root-Is-Purelib: .*/Root-Is-Purelib: false/; s/^Tag: .*/Tag: py3-none-$tag/" "$root"/*.dist-info/WHEEL
  "$python" -m wheel pack "$root" --dest-dir archives >/dev/null
  [ $system = linux ] || return 0
  tag=$("$python" -m auditwheel show --json archives/*.whl |
    "$python" -c 'import json, sys; print(json.load(sys.stdin)["overall_tag"])')
  if [ "$portable" = 1 ] && ! [[ $tag =~ ^manylinux_2_([0-9]+)_ && ${BASH_REMATCH[1]} -le ${GLIBC#2.} ]]; then
    echo "dist: auditwheel gives the tag $tag, so the wheel would not install on glibc $GLIBC" >&2
    exit 1
  fi
  # A libstdc++ that is newer than this machine's glibc leads to a tag that pip would refuse here.
  if [ "$portable" != 1 ] && [ "$arch" = "$(uname -m)" ] &&
    ! "$python" -m pip debug --verbose 2>/dev/null | grep -x " *py3-none-$tag" >/dev/null; then
    return 0
  fi
  "$python" -m wheel tags --remove --platform-tag "$tag" archives/*.whl >/dev/null
}

# Works on a copy, so that the package has nothing left over from an earlier build.
install_npm_tools() {
  command -v npm >/dev/null && mkdir npm && cp -r "$repo"/clients/js/{package.json,package-lock.json,tsconfig.json,src} npm &&
    (cd npm && npm ci --silent --ignore-scripts --no-audit --no-fund --prefer-offline --include=dev)
}

# The client looks for the binary under Node's names of the system and the CPU, so the package can be installed anywhere.
npm_package() {
  local binary=bin/${system/windows/win32}-x64/${program##*/}
  [ "$arch" != aarch64 ] || binary=bin/linux-arm64/kvdb
  install -D "$program" "npm/$binary"
  install -m 0644 -t npm "$documents"/{LICENSE-*,THIRD-PARTY-NOTICES}
  (cd npm && npm pkg set "version=$version" "bin.kvdb=$binary" && npm pack --loglevel=error >&2)
  mv npm/*.tgz "archives/kvdb-client-$version-$system-$arch.tgz"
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
  if [ "$portable" = 1 ]; then
    # dpkg-shlibdeps would go by this machine's libraries.
    echo "shlibs:Depends=libc6 (>= $GLIBC), libgcc-s1 | libgcc1" >debian/substvars
  elif [ "$arch" = "$(uname -m)" ]; then
    # A compiler that is newer than Debian's brings its own libstdc++, which belongs to no package.
    dpkg-shlibdeps --ignore-missing-info $root/usr/bin/kvdb
  else
    dpkg-shlibdeps -l/usr/aarch64-linux-gnu/lib $root/usr/bin/kvdb
    # The target has the plain packages, and the cross libstdc++ states no version.
    sed -i -E "s/-arm64-cross|:arm64//g; s/libstdc\+\+6(,|$)/libstdc++6 (>= $("$CC" -dumpversion))\1/" debian/substvars
  fi
  dpkg-gencontrol
  dpkg-deb --root-owner-group -Zxz "-z$level" --build $root archives >/dev/null
}

mkdir archives
if [ $system = windows ]; then
  check_windows
  stage_windows
  zip_archive
else
  check_linux
  stage_linux
  tarball
fi
if install_wheel_tools; then
  wheel
else
  echo 'dist: skipping the wheel; it needs Python 3.15 with venv, and pip must reach a package index' >&2
fi
if install_npm_tools; then
  npm_package
else
  echo 'dist: skipping the npm package; it needs npm, which must reach a package registry' >&2
fi
if [ $system = linux ]; then
  if command -v dpkg-shlibdeps >/dev/null; then
    debian_package
  else
    echo 'dist: skipping the Debian package; install dpkg-dev to build it' >&2
  fi
fi
cd archives
sha256sum kvdb* | tee SHA256SUMS
mv ./* "$out"
