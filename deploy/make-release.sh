#!/usr/bin/env bash
# Builds the release of this tree: the source archive, the portable and the compiled wheel, the Debian package, the chart, and
# SHA256SUMS. `make release` runs it on the last commit. It publishes nothing, and needs no root.
#
#   make-release.sh DIRECTORY [WHEEL]   write the files into a new DIRECTORY; with WHEEL, take that instead of compiling one
#
# The compiled wheel and the package fit this machine's distribution and processor.
# Requirements: apt-get install debhelper gcc python3-dev python3-venv
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)
readonly here program=make-release.sh
# shellcheck source=deploy/machine.sh
source "$here/machine.sh"
[[ ($# -eq 1 || $# -eq 2) && $1 != -* ]] || fail 'usage: make-release.sh DIRECTORY [WHEEL]' 2
readonly directory=$1 given=${2:-} python=/usr/bin/python3
[[ ! -e $directory ]] || fail "$directory exists; remove it, or name another directory" 2
[[ ! $given || -f $given ]] || fail "wheel $given does not exist" 2
if ! command -v dh >/dev/null || ! "$python" -c 'import ensurepip' 2>/dev/null; then
    fail 'a release needs Debian or Ubuntu, and: apt-get install debhelper gcc python3-dev python3-venv'
fi
version=$(sed -n 's/^version = //p' "$here/../setup.cfg")
readonly version name=raftd-$version
(($(grep -cxF -e "version: $version" -e "appVersion: $version" "$here/helm/Chart.yaml") == 2)) ||
    fail "set version and appVersion in deploy/helm/Chart.yaml to $version, as in setup.cfg"

unset PYTHONPATH PYTHONHOME RAFTD_COMPILE MYPYC_OPT_LEVEL
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$EPOCHSECONDS}
umask 022
scratch=$(mktemp -d)
readonly scratch made=$scratch/made source=$scratch/$name
trap 'rm -rf "$scratch"' EXIT

# Writes the archive $1 with these arguments of tar. It depends neither on who builds it, nor on when.
pack() {
    tar --create --gzip --file "$made/$1" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
        --mode=go=u-w --dereference --hard-dereference "${@:2}"
}

# Unpacks this tree's source distribution as $source.
unpack_source() {
    mkdir "$scratch/tree"
    tar --create --directory "$here/.." --anchored --exclude={'./.*',./build,./dist,'./*.egg-info'} . |
        tar --extract --directory "$scratch/tree"
    cp "$here/../.dockerignore" "$scratch/tree"
    "$python" -m venv "$scratch/venv"
    "$scratch/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile --require-hashes --only-binary :all: \
        --requirement "$here/requirements-build.txt"
    (cd "$scratch/tree" && "$scratch/venv/bin/python" -c 'from setuptools import build_meta; build_meta.build_sdist("..")') \
        >"$scratch/log" 2>&1 || fail "$(<"$scratch/log")"
    tar --extract --no-same-owner --file "$source.tar.gz" --directory "$scratch"
}

mkdir "$made"
unpack_source
pack "$name.tar.gz" --directory "$scratch" "$name"
# The rest is built from the source archive, which shows that it is complete.
pack "$name.tgz" --directory "$source/deploy" --transform 's/^helm/raftd/' helm
"$source/deploy/install.sh" --build "$made" --python "$python"
if [[ $given ]]; then
    install -D -m 644 --target-directory "$scratch/compiled" "$given"
else
    echo 'make-release.sh: compiling raftd takes some minutes'
    "$source/deploy/install.sh" --build "$scratch/compiled" --compiled --python "$python"
fi
"$source/deploy/debian/build.sh" "$scratch"/compiled/*.whl "$made"
mv "$scratch"/compiled/*.whl "$made"
(cd "$made" && sha256sum -- * >"$scratch/SHA256SUMS")
mv "$scratch/SHA256SUMS" "$made"
mkdir -p "$(dirname "$directory")"
mv "$made" "$directory"
echo "make-release.sh: release $version is in $directory"
