#!/usr/bin/env bash
# Renews a cluster's certificates, and delivers them by SSH. raftd-renewal.timer runs it every day on the machine that keeps the
# authorities' keys. Unlike `clientctl deliver`, it sends only public files and changes no settings, so its SSH key can be restricted.
#
#   renew-certificates.sh send DIRECTORY [FLAG…]   extend all certificates in DIRECTORY, with these flags of `clientctl certs
#                                                  extend`, and deliver each folder that has a file ssh-destination
#   renew-certificates.sh receive [DIRECTORY]      on a machine: install the archive on standard input below DIRECTORY, by
#                                                  default /etc/raftd. It can be the forced command of an SSH key.
#
# `send` logs in as `clientctl deliver` does, and RAFTD_SSH replaces the command ssh.
# The exit status is 1 if a machine was not reached or refused a file; the others are still served.
set -Eeuo pipefail
shopt -s nullglob
readonly clientctl=${CLIENTCTL:-/opt/raftd/venv/bin/clientctl}
# The Python that has the library of that clientctl.
interpreter=$(dirname "$(realpath "$clientctl")")/python
readonly interpreter

send() {
    local extended
    extended=$("$clientctl" certs extend --dir "$@")
    "$interpreter" -I -m clientctl.machines.renewal "$1" <<<"$extended"
}

# Runs the program on standard input. With -I, it imports nothing from the unpacked archive.
python() { "$interpreter" -I - "$@"; }

# Succeeds if the lists $3 keep all that the lists $2 revoke by the authorities $1.
keeps_revocations() {
    python "$@" <<'END'
import pathlib, sys
from clientctl.machines.receiver import drops_revocations

sys.exit(drops_revocations(*(pathlib.Path(it).read_text(errors="replace") for it in sys.argv[1:])))
END
}

# Succeeds if the certificate $1 belongs to the key $2.
fits() {
    python "$1" "$2" <<'END'
import pathlib, sys
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

certificate, key = (pathlib.Path(it).read_bytes() for it in sys.argv[1:])
sys.exit(x509.load_pem_x509_certificate(certificate).public_key() != load_pem_private_key(key, None).public_key())
END
}

# The path below $2 at which the file $1 of an archive is installed.
target_of() { [[ $1 == operator/* ]] && echo "$2/$1" || echo "$2/tls/$1"; }

receive() {
    local configuration=$1 file key list status=0 unit
    new=$(mktemp -d "$configuration/renewal.XXXXXX")
    trap 'rm -rf "$new"' EXIT
    tar --extract --no-same-owner --no-same-permissions --directory "$new"
    cd "$new"
    for file in *.crl; do
        list=$(target_of "$file" "$configuration")
        if [[ -e $list ]] && ! cmp -s -- "$list" "$file" && ! keeps_revocations "${file%.crl}-ca.crt" "$list" "$file"; then
            echo "renew-certificates.sh: $list has revocations that the new list lacks; run clientctl deliver, which recovers them" >&2
            status=1
            # A server needs its lists and their authorities to match.
            rm -f -- "$file" "${file%.crl}-ca.crt"
        fi
    done
    for file in *.cr[tl] operator/*.crt; do
        [[ -f $file && ! -L $file && ! -L operator ]] || continue
        key=$(target_of "${file%.*}.key" "$configuration")
        # With a certificate for another key, the service could not start again.
        if [[ $file == *.crt && $file != *-ca.crt ]] && ! { [[ -e $key ]] && fits "$file" "$key"; }; then
            echo "renew-certificates.sh: $file is not for $key; run clientctl deliver, which brings the keys too" >&2
            status=1
            continue
        fi
        chmod 644 "$file"
        mv "$file" "$(target_of "$file" "$configuration")"
    done
    # Running services notice the files. One that started with expired certificates has stopped for good.
    if [[ $configuration == /etc/raftd ]]; then
        for unit in $(systemctl list-units --plain --no-legend --state=failed 'raftd@*' 'proxyd*' 'raftd-backup*' | cut -d' ' -f1); do
            [[ $(systemctl show --value --property=ExecMainStatus "$unit") != 2 ]] || systemctl restart --no-block "$unit"
        done
    fi
    return "$status"
}

case ${1:-} in
    send) send "${2:?name the directory}" "${@:3}" ;;
    receive) receive "$(realpath "${2:-/etc/raftd}")" ;;
    *)
        echo 'renew-certificates.sh: usage: renew-certificates.sh send DIRECTORY, or renew-certificates.sh receive' >&2
        exit 2
        ;;
esac
