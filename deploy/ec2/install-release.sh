#!/usr/bin/env bash
# Installs the unpacked release that this script is part of. With Python 3.14 or 3.11, the dependencies come from the release
# too, so that an instance can be replaced without PyPI.
set -Eeuo pipefail
release=$(cd "$(dirname "$0")/../.." && pwd)
flags=(--wheel "$release"/raftd-*.whl)
if [[ -d $release/wheels ]] && python=$(command -v python3.14 || command -v python3.11); then
    flags+=(--python "$python" --wheels "$release/wheels")
fi
exec "$release/deploy/install.sh" "${flags[@]}"
