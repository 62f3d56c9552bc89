#!/usr/bin/env bash
# Installs the unpacked release that this script is part of. With Python 3.11, the dependencies come from the release too, so
# that an instance can be replaced without PyPI.
set -Eeuo pipefail
release=$(cd "$(dirname "$0")/../.." && pwd)
flags=(--wheel "$release"/raftd-*.whl)
if [[ -d $release/wheels ]] && command -v python3.11 >/dev/null; then
    flags+=(--python python3.11 --wheels "$release/wheels")
fi
exec "$release/deploy/install.sh" "${flags[@]}"
