#!/usr/bin/env bash
# Installs npm's etcd3 for the tests, which find it with NODE_PATH=DIRECTORY/node_modules. It needs Node.js 26.
#
#   install.sh DIRECTORY
set -euo pipefail
directory=${1:?name a directory}
if ! command -v npm >/dev/null; then
    echo 'install.sh: npm is missing; install Node.js 26' >&2
    exit 1
fi
mkdir -p "$directory"
cp "$(dirname "$0")"/package{,-lock}.json "$directory"
npm ci --prefix "$directory" --engine-strict --ignore-scripts --no-audit --no-fund --loglevel error
