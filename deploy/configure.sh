#!/usr/bin/env bash
# Configures this machine, on which raftd is installed. Run it as root.
#
#   configure.sh          let the backup and renewal services write to the directories set in backup.env and in their drop-ins
#   configure.sh FOLDER   the same, and configure and start this machine from its folder, without `clientctl deliver`
set -Eeuo pipefail
readonly program=configure.sh
# shellcheck source=deploy/machine.sh
source "$(dirname "$0")/machine.sh"
locate ''
umask 022

if [[ ${1:-} == @(--help|-h) ]]; then
    sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"
    exit
fi
[[ $# -le 1 && ${1:-} != -* ]] || fail 'usage: configure.sh [FOLDER]' 2
(($# == 0)) || [[ -f $1/clientctl.toml && $(realpath "$1") != */certs/root ]] ||
    fail "$1 is not a machine folder created by \`clientctl setup\`" 2
((EUID == 0)) || fail 'only root can configure this machine; use sudo' 2
[[ -e $base/venv ]] || fail 'raftd is not installed; install its package, or run deploy/install.sh'
configure "${1:-}" || fail 'fix the problem above, and run configure.sh again'
