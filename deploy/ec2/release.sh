#!/usr/bin/env bash
# Uploads what the instances of deploy/cloudformation.yaml download: the software and their certificates. Run it on your own
# machine, with the AWS CLI and credentials. `software` also needs Python with venv.
#
#   release.sh software BUCKET                   build this tree, and upload it with its dependencies as
#                                                s3://BUCKET/raftd/release.tar.gz
#   release.sh certificates DIRECTORY [PREFIX]   store the certificates of each folder that `clientctl setup` created in
#                                                DIRECTORY as the secret PREFIX/FOLDER (raftd/n1 and so on), except for
#                                                authorities/ and the operator's own key
#   release.sh authorities DIRECTORY [PREFIX]    store the authorities, with their keys, as the secret PREFIX/authorities, with
#                                                which the client instance renews all certificates
set -Eeuo pipefail
deploy=$(cd "$(dirname "$0")/.." && pwd)
readonly deploy
scratch=$(mktemp -d)
readonly scratch
trap 'rm -rf "$scratch"' EXIT

# Downloads the dependencies into $1, for Amazon Linux 2023 (glibc 2.34) with either processor. New instances have Python 3.14, and
# older ones 3.11.
download_wheels() {
    local processor version
    python3 -m venv "$scratch/venv"
    # pip would evaluate the markers for the Python that runs it. All of them are true on the instances.
    sed -E 's/ ; [^\\]*/ /' "$deploy/requirements.txt" >"$scratch/requirements.txt"
    for processor in x86_64 aarch64; do
        for version in 3.11 3.14; do
            "$scratch/venv/bin/python" -m pip download --quiet --disable-pip-version-check --no-deps --require-hashes \
                --only-binary :all: --python-version "$version" --platform={manylinux2014,manylinux_2_{17..34}}_"$processor" \
                --requirement "$scratch/requirements.txt" --dest "$1"
        done
    done
}

publish_software() {
    "$deploy/install.sh" --build "$scratch/release"
    download_wheels "$scratch/release/wheels"
    cp -R "$deploy" "$scratch/release"
    cp -R "$deploy/../docs" "$scratch/release"
    tar --create --gzip --file "$scratch/release.tar.gz" --directory "$scratch/release" .
    aws s3 cp --only-show-errors "$scratch/release.tar.gz" "s3://$1/raftd/release.tar.gz"
    echo "release.sh: uploaded $(basename "$scratch"/release/*.whl) to s3://$1/raftd/release.tar.gz"
}

# Stores file $2 as the secret $1.
write_secret() {
    local deleted
    if ! deleted=$(aws secretsmanager describe-secret --secret-id "$1" --query DeletedDate --output text 2>/dev/null); then
        aws secretsmanager create-secret --name "$1" --secret-binary "fileb://$2" >/dev/null
        return
    fi
    # A deleted secret stays for up to 30 days, and its name with it. It cannot be written until it is restored.
    if [[ $deleted != None ]]; then
        aws secretsmanager restore-secret --secret-id "$1" >/dev/null
        echo "release.sh: restored secret $1, which was scheduled for deletion"
    fi
    aws secretsmanager put-secret-value --secret-id "$1" --secret-binary "fileb://$2" >/dev/null
}

publish_certificates() {
    local folder name
    [[ -e $1/register.json ]] || {
        echo "release.sh: $1 has no certificates; create them with clientctl setup --dir $1" >&2
        exit 2
    }
    # The secrets are extended every day, but this directory is not.
    if clientctl certs show --dir "$1" 2>/dev/null | grep ', expired$' >&2; then
        echo "release.sh: these have expired; run clientctl certs extend --dir $1 first" >&2
        exit 2
    fi
    for folder in "$1"/*/; do
        name=$(basename "$folder")
        [[ $name != authorities ]] || continue
        [[ $name != root || ! -e $folder/clientctl.toml ]] || continue
        tar --create --gzip --file "$scratch/folder.tar.gz" --directory "$folder" \
            --exclude={'*.toml','backup.env*',ssh-destination} .
        write_secret "$2/$name" "$scratch/folder.tar.gz"
        echo "release.sh: stored $folder as secret $2/$name"
    done
}

publish_authorities() {
    [[ -e $1/authorities/peer-ca.key ]] || {
        echo "release.sh: $1 has no authorities; create them with clientctl setup --dir $1" >&2
        exit 2
    }
    tar --create --gzip --file "$scratch/folder.tar.gz" --directory "$1/authorities" .
    write_secret "$2/authorities" "$scratch/folder.tar.gz"
    echo "release.sh: stored $1/authorities as secret $2/authorities"
}

case ${1:-} in
    software) publish_software "${2:?name the bucket}" ;;
    certificates) publish_certificates "${2:?name the directory}" "${3:-raftd}" ;;
    authorities) publish_authorities "${2:?name the directory}" "${3:-raftd}" ;;
    *)
        echo 'release.sh: usage: release.sh software BUCKET, or release.sh certificates|authorities DIRECTORY [PREFIX]' >&2
        exit 2
        ;;
esac
