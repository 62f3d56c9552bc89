#!/usr/bin/env bash
# Restarts this machine's nodes and proxies one after another, so that no request is lost: before and after each node it waits
# until all members have applied the entries that the leader has committed. Run it as root, on one machine at a time,
# and on the leader's last.
#
#   rolling-restart.sh [UNIT...]      by default all running raftd@ and proxyd services of this machine
#
# /etc/raftd/clientctl.toml or CLIENTCTL_… variables name the cluster's endpoints and certificates. No user is needed.
# RAFTD_CATCH_UP: how long to wait for the members, 5m by default.
set -Eeuo pipefail
readonly clientctl=${RAFTD_CLIENTCTL:-/opt/raftd/venv/bin/clientctl}
readonly settings=/etc/raftd/clientctl.toml
readonly timeout=${RAFTD_CATCH_UP:-5m}

[[ $EUID -eq 0 ]] || {
    echo 'rolling-restart.sh: only root can restart services; use sudo' >&2
    exit 2
}

until_caught_up() {
    "$clientctl" ${file[@]+"${file[@]}"} --timeout "$timeout" endpoint caught-up --cluster
}

file=()
[[ ! -e $settings || ${CLIENTCTL_CONFIG_FILE:-} ]] || file=(--config-file "$settings")
if (($#)); then
    services=("$@")
else
    mapfile -t services < <(systemctl list-units --plain --no-legend --state=active 'raftd@*.service' 'proxyd*.service' |
        cut -d' ' -f1 | sort -r)
fi
((${#services[@]})) || echo 'rolling-restart.sh: no raftd or proxyd service is running on this machine'
for service in ${services[@]+"${services[@]}"}; do
    if [[ $service == raftd@* ]]; then
        until_caught_up
    fi
    echo "rolling-restart.sh: restarting $service"
    # Returns when the service listens and has read its data.
    systemctl restart "$service"
    if [[ $service == raftd@* ]]; then
        until_caught_up
    fi
done
