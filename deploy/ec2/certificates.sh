#!/usr/bin/env bash
# Downloads this instance's certificates to /etc/raftd/tls from its secret in Secrets Manager, a tar archive that release.sh
# wrote.
#
#   certificates.sh install SECRET [yes]   download them now and, by a systemd timer, every day; with yes, renew before
#   certificates.sh fetch SECRET           download them now; running services notice new ones
#   certificates.sh renew PREFIX           extend the certificates in all secrets PREFIX/NAME, with PREFIX/authorities
set -Eeuo pipefail
# By default, the AWS CLI asks for the instance's credentials once, and waits one second.
export AWS_METADATA_SERVICE_TIMEOUT=60 AWS_METADATA_SERVICE_NUM_ATTEMPTS=5
readonly tls=/etc/raftd/tls
readonly instances=(n1 n2 n3 p1 p2 client)
# A first boot that fails renews every five minutes, and that would exhaust a secret's quota of versions.
readonly fresh_minutes=360

# Unpacks the secret $1 into the directory $2.
download() {
    aws secretsmanager get-secret-value --secret-id "$1" --query SecretBinary --output text |
        base64 --decode | tar --extract --gzip --no-same-owner --directory "$2"
}

# Prints the name of each instance, application and person that has a secret with the prefix $1.
holders() {
    local secrets secret
    printf '%s\n' "${instances[@]}"
    secrets=$(aws secretsmanager list-secrets --filters "Key=name,Values=$1/" --query 'SecretList[].Name' --output text) ||
        echo "certificates.sh: cannot list the secrets, so only the instances' are renewed; update the stack to the current template" >&2
    for secret in $secrets; do
        [[ ${secret%/*} != "$1" || $secret == */@(authorities|.*) ]] || echo "${secret##*/}"
    done
}

renew() {
    local name extended status=0 failed=()
    # In memory: the authorities' keys never reach a disk.
    work=$(mktemp -d /run/raftd-renewal.XXXXXX)
    trap 'rm -rf "$work"' EXIT
    mkdir "$work/authorities"
    download "$1/authorities" "$work/authorities" || {
        echo "certificates.sh: cannot read the secret $1/authorities; run release.sh authorities, or set RenewCertificates=no" >&2
        exit 1
    }
    for name in $(holders "$1" | sort -u); do
        mkdir "$work/$name"
        if ! download "$1/$name" "$work/$name" 2>"$work/.errors"; then
            # There need not be a second proxy.
            [[ $name == p2 ]] || { cat "$work/.errors" >&2 && failed+=("$name"); }
        elif [[ ! $(find "$work/$name" -name '*.crt' -not -name '*-ca.crt' -not -mmin "-$fresh_minutes") ]]; then
            echo "certificates.sh: $1/$name was renewed in the last $fresh_minutes minutes"
        elif ! extended=$(/opt/raftd/venv/bin/clientctl certs extend --dir "$work" "$work/$name"); then
            failed+=("$name")
        elif [[ ! $extended ]]; then
            echo "certificates.sh: $1/$name is revoked; delete that secret"
        elif tar --create --gzip --file "$work/folder.tar.gz" --directory "$work/$name" . &&
            aws secretsmanager put-secret-value --secret-id "$1/$name" --secret-binary "fileb://$work/folder.tar.gz" >/dev/null; then
            echo "certificates.sh: renewed $1/$name"
        else
            failed+=("$name")
        fi
    done
    for name in "${failed[@]}"; do
        echo "certificates.sh: could not renew $1/$name" >&2
        # Somebody else's secret must not fail the client's first boot.
        [[ " ${instances[*]} " != *" $name "* ]] || status=1
    done
    return "$status"
}

fetch() {
    new=$(mktemp -d /run/raftd-certificates.XXXXXX)
    trap 'rm -rf "$new"' EXIT
    download "$1" "$new"
    tar --create --directory "$new" . |
        /opt/raftd/venv/bin/python -I -m clientctl.tools.machines.raftd_python.certificate_files "$tls" "$tls/operator" raftd
}

install_timer() {
    cat >/etc/systemd/system/raftd-certificates.service <<END
[Unit]
Description=Download this machine's raftd certificates
After=network-online.target
Wants=network-online.target
[Service]
Type=oneshot
Environment=AWS_DEFAULT_REGION=$AWS_DEFAULT_REGION
ExecStart=$(realpath "$0") fetch $1
END
    # With -: this instance still fetches its own certificates if another's could not be renewed.
    [[ $2 != yes ]] || echo "ExecStartPre=-$(realpath "$0") renew ${1%/*}" >>/etc/systemd/system/raftd-certificates.service
    cat >/etc/systemd/system/raftd-certificates.timer <<END
[Unit]
Description=Download this machine's raftd certificates every day
[Timer]
OnCalendar=daily
RandomizedDelaySec=1h
Persistent=true
[Install]
WantedBy=timers.target
END
    systemctl daemon-reload
    systemctl enable raftd-certificates.timer
    systemctl start raftd-certificates.timer
}

case ${1:-} in
    install)
        : "${2:?name the secret}"
        [[ ${3:-} != yes ]] || "$0" renew "${2%/*}"
        fetch "$2"
        install_timer "$2" "${3:-}"
        ;;
    renew) renew "${2:?name the prefix of the secrets}" ;;
    fetch) fetch "${2:?name the secret}" ;;
    *)
        echo 'certificates.sh: usage: certificates.sh install SECRET [yes], fetch SECRET, or renew PREFIX' >&2
        exit 2
        ;;
esac
