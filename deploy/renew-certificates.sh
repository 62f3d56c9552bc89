#!/usr/bin/env bash
# Renews a cluster's certificates, and delivers them by SSH. raftd-renewal.timer runs it every day on the machine that keeps the
# CA keys. Unlike `clientctl deliver`, it sends only public files and changes no settings, so its SSH key can be restricted.
#
#   renew-certificates.sh send DIRECTORY [FLAG…]   extend all certificates in DIRECTORY, with these flags of `clientctl certs
#                                                  extend`, and deliver each folder that has a file ssh-destination
#   renew-certificates.sh receive [DIRECTORY]      on a machine: install the archive on standard input below DIRECTORY, by
#                                                  default /etc/raftd. It can be the forced command of an SSH key.
#
# `send` logs in as `clientctl deliver` does, and RAFTD_SSH replaces the command ssh.
# The exit status is 1 if a machine was not reached or refused a file; the others are still served.
set -Eeuo pipefail
readonly clientctl=${CLIENTCTL:-/opt/raftd/venv/bin/clientctl}
# The Python that has the library of that clientctl.
interpreter=$(dirname "$(realpath "$clientctl")")/python
readonly interpreter

send() {
    local extended
    extended=$("$clientctl" certs extend --dir "$@")
    "$interpreter" -I -m clientctl.tools.machines.renewal "$1" <<<"$extended"
}

receive() {
    "$interpreter" -I -m clientctl.tools.machines.raftd_python.certificate_files "$1/tls" "$1/operator"
}

case ${1:-} in
    send) send "${2:?name the directory}" "${@:3}" ;;
    receive) receive "$(realpath "${2:-/etc/raftd}")" ;;
    *)
        echo 'renew-certificates.sh: usage: renew-certificates.sh send DIRECTORY, or renew-certificates.sh receive' >&2
        exit 2
        ;;
esac
