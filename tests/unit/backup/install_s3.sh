#!/usr/bin/env bash
# Puts the S3 server that test_s3.py runs, MinIO from conda-forge, into DIR, and changes nothing outside DIR.
#
#   tests/unit/backup/install_s3.sh DIR && S3_SERVER=DIR/minio make test-all
set -euo pipefail

fail() {
    echo "install_s3.sh: $1" >&2
    exit 2
}

[[ $# -eq 1 && $1 != -* ]] || fail 'give one directory to install into: install_s3.sh DIR'
command -v micromamba >/dev/null ||
    fail 'micromamba is missing; install it (https://mamba.readthedocs.io) to get MinIO from conda-forge'
mkdir -p "$1"
scratch=$(mktemp -d "$(cd "$1" && pwd)/download.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
micromamba create --quiet --yes --root-prefix "$scratch/mamba" --prefix "$scratch/minio" \
    --override-channels --channel conda-forge minio-server >/dev/null
install "$scratch/minio/bin/minio" "$1"
echo "install_s3.sh: $("$1/minio" --version | sed -n 1p) is in $1"
