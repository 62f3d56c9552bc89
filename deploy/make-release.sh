#!/usr/bin/env bash
# Builds the files of this tree's release: the source archive, the wheel, the chart, an archive and a Debian package for each
# processor, and SHA256SUMS. `make release` runs it on the last commit. It publishes nothing, and needs dpkg-deb but no root.
#
#   make-release.sh DIRECTORY [ARCHIVE…]   write the files into a new DIRECTORY; take these archives instead of building any
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)
readonly here program=make-release.sh
# shellcheck source=deploy/machine.sh
source "$here/machine.sh"
[[ $# -ge 1 && $1 != -* ]] || fail 'usage: make-release.sh DIRECTORY [ARCHIVE…]' 2
readonly directory=$1
archives=("${@:2}")
[[ ! -e $directory ]] || fail "$directory exists; remove it, or choose another directory" 2
command -v dpkg-deb >/dev/null || fail 'the Debian packages need dpkg-deb; build a release on Debian or Ubuntu'
python=$("$here/python.sh")
version=$(sed -n 's/^version = //p' "$here/../setup.cfg")
readonly python version name=raftd-$version
(($(grep -cxF -e "version: $version" -e "appVersion: $version" "$here/helm/Chart.yaml") == 2)) ||
    fail "set version and appVersion in deploy/helm/Chart.yaml to $version, as in setup.cfg"

unset PYTHONPATH PYTHONHOME MYPYC_OPT_LEVEL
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

# Builds the distribution of the kind $1 from the tree $2, into the directory $3.
build() {
    (cd "$2" && "$scratch/venv/bin/python" -c "import sys, setuptools.build_meta as it; it.build_$1(sys.argv[1])" "$3") \
        >"$scratch/log" 2>&1 || fail "$(<"$scratch/log")"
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
    build sdist "$scratch/tree" "$scratch"
    tar --extract --no-same-owner --file "$source.tar.gz" --directory "$scratch"
}

mkdir "$made"
unpack_source
pack "$name.tar.gz" --directory "$scratch" "$name"
# The rest is built from the source archive, which shows that it is complete.
pack "$name.tgz" --directory "$source/deploy" --transform 's/^helm/raftd/' helm
build wheel "$source" "$made"
if ((${#archives[@]} == 0)); then
    for processor in x86_64 aarch64; do
        archives+=("$(cd "$source" && "$python" -B -m deploy.release --processor "$processor")")
    done
fi
for archive in "${archives[@]}"; do
    install -m 644 "$archive" "$made"
    "$source/deploy/debian/build.sh" "$archive" "$made"
done
(cd "$made" && sha256sum -- * >"$scratch/SHA256SUMS")
mv "$scratch/SHA256SUMS" "$made"
mkdir -p "$(dirname "$directory")"
mv "$made" "$directory"
echo "make-release.sh: release $version is in $directory"
