#!/usr/bin/env bash
# Downloads this instance's certificates to /etc/raftd/tls from its secret in Secrets Manager, a tar archive that release.sh
# wrote.
#
#   certificates.sh install SECRET   download them now and, by a systemd timer, every day
#   certificates.sh fetch SECRET     download them now; running services are reloaded if there are new ones
set -Eeuo pipefail
readonly tls=/etc/raftd/tls

fetch() {
    mkdir -p "${tls%/*}"
    new=$(mktemp -d "$tls.XXXXXX")
    trap 'rm -rf "$new"' EXIT
    aws secretsmanager get-secret-value --secret-id "$1" --query SecretBinary --output text |
        base64 --decode | tar --extract --gzip --no-same-owner --directory "$new"
    chmod 755 "$new"
    chmod 644 "$new"/*.cr?
    # Services can read the keys, and so load new ones without a restart.
    chgrp raftd "$new"/*.key
    chmod 640 "$new"/*.key
    if diff --recursive --brief "$new" "$tls" >/dev/null 2>&1; then
        return
    fi
    # Renamed as a whole, so that no service reads a certificate without its key.
    rm -rf "$tls.old"
    [[ ! -d $tls ]] || mv "$tls" "$tls.old"
    mv "$new" "$tls"
    rm -rf "$tls.old"
    echo "certificates.sh: stored new certificates in $tls"
    local unit
    for unit in $(systemctl list-units --plain --no-legend --state=active 'raftd@*' 'proxyd*' 2>/dev/null | cut -d' ' -f1); do
        systemctl reload "$unit"
    done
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
        fetch "${2:?name the secret}"
        install_timer "$2"
        ;;
    fetch) fetch "${2:?name the secret}" ;;
    *)
        echo 'certificates.sh: usage: certificates.sh install SECRET, or certificates.sh fetch SECRET' >&2
        exit 2
        ;;
esac
