#!/usr/bin/env bash
# Builds the Debian package of a wheel, with the pinned dependencies, for this machine's system Python. It needs no root.
#
#   build.sh WHEEL DIRECTORY [FLAG…]   write the package into DIRECTORY; the flags are those of install.sh, such as --wheels
#
# Requirements: apt-get install debhelper python3-venv
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)
readonly here program=build.sh
# shellcheck source=deploy/machine.sh
source "$here/../machine.sh"
(($# >= 2)) || fail 'usage: build.sh WHEEL DIRECTORY [FLAG…]' 2
command -v dh >/dev/null || fail 'debhelper is missing: apt-get install debhelper python3-venv'
readonly wheel=$1 directory=$2
umask 022
scratch=$(mktemp -d)
readonly scratch tree=$scratch/tree
trap 'rm -rf "$scratch"' EXIT
# By its versioned name: the compiled modules fit no other.
python=$(realpath /usr/bin/python3)
readonly python

# Installs the wheel as install.sh does, and moves the environment to tree/release. The package compiles its bytecode when it is installed.
make_environment() {
    local release
    PIP_COMPILE=0 PYTHONDONTWRITEBYTECODE=1 \
        "$here/../install.sh" --root "$scratch/root" --python "$python" --wheel "$wheel" "$@" >/dev/null
    release=$(realpath "$scratch/root/opt/raftd/venv")
    "$release/bin/python" -I -B -m pip uninstall --quiet --yes pip setuptools 2>"$scratch/log" || fail "$(<"$scratch/log")"
    mv "$release" "$tree/release"
    cd "$tree/release"
    echo "${release##*/}" >release
    rm -r complete include bin/[Aa]ctivate* lib/*/site-packages/raftd-*.dist-info/direct_url.json
    find . -name __pycache__ -prune -exec rm -r {} +
    # Nothing may name the directory of this build, or have a checksum that depends on it.
    find bin pyvenv.cfg -type f -exec sed -i "s|$scratch/root||" {} +
    sed -i -e '\|^\.\./\.\./\.\./bin/|d' -e '/direct_url\.json,/d' lib/*/site-packages/*.dist-info/RECORD
}

write_changelog() {
    local version
    version=$(basename "$wheel" | cut -d- -f2)
    cat <<END
raftd ($version-1+py${python##*python}) stable; urgency=medium

  * Release $version.

 -- $(sed -n 's/^Maintainer: //p' "$here/control")  $(date --utc --rfc-email --date "@${SOURCE_DATE_EPOCH:-$EPOCHSECONDS}")
END
}

mkdir -p "$tree" "$directory"
(make_environment "${@:3}")
cp -R "$here" "$here/../../CHANGELOG.md" "$tree"
while read -r file target; do
    install -D -m 644 "$here/../$file" "$tree/files$target"
done < <(system_files /usr/lib)
for name in "${commands[@]}"; do
    echo "opt/raftd/venv/bin/$name usr/bin/$name" >>"$tree/debian/links"
done
write_changelog >"$tree/debian/changelog"
"$tree/release/bin/python" -I -B "$here/copyright.py" >"$tree/debian/copyright"
(cd "$tree" && PYTHON_PACKAGE=${python##*/} dpkg-buildpackage --build=binary --no-sign --no-check-builddeps) >"$scratch/log" 2>&1 || {
    cat "$scratch/log" >&2
    fail 'dpkg-buildpackage failed'
}
mv "$scratch"/raftd_*.deb "$directory"
