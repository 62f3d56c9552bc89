#!/usr/bin/env bash
# Prints the path of a Python 3.15 that can create virtual environments: python3.15, or else the one that releases carry, which it
# fetches into ~/.cache/raftd. That needs Linux, and python3 3.10 or later with the venv module.
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)
readonly here

fail() {
    echo "python.sh: $1" >&2
    exit 1
}

python3.15 -c 'import ensurepip, sys; print(sys.executable)' 2>/dev/null && exit
pins=$here/release/python-$(uname -m).txt
[[ $(uname) == Linux && -e $pins ]] || fail 'python3.15 was not found; install Python 3.15'
home=${XDG_CACHE_HOME:-$HOME/.cache}/raftd/python-$(sha256sum <"$pins" | cut -c1-12)
mkdir -p "${home%/*}"
exec 9>"$home.lock"
flock 9
if [[ ! -e $home/complete ]]; then
    python3 -c 'import ensurepip, sys; assert sys.version_info >= (3, 10)' 2>/dev/null ||
        fail 'python3.15 was not found, and fetching it needs python3 3.10 or later with venv; run: sudo apt-get install python3-venv'
    echo "python.sh: fetching Python 3.15 from conda-forge into $home" >&2
    tools=$(mktemp -d)
    trap 'rm -rf "$tools"' EXIT
    rm -rf "$home"
    python3 -m venv "$tools"
    "$tools/bin/python" -I -m pip install --quiet --disable-pip-version-check --no-compile --require-hashes --only-binary :all: \
        --requirement "$here/requirements-build.txt" >&2
    "$tools/bin/python" -I "$here/release/interpreter.py" install "$home" >&2
    touch "$home/complete"
fi
echo "$home/bin/python3.15"
