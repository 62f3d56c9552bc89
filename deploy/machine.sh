# shellcheck shell=bash
# What install.sh, configure.sh and the Debian package do to a machine. They set `program`, source this file, and call `locate`.
#
# Each release is a directory in /opt/raftd/releases with its own Python, and /opt/raftd/venv links to the current one. A running
# program keeps its own release, because Python imports some modules long after the start.
# shellcheck disable=SC2034,SC2154  # the scripts that source this file share its variables

readonly commands=(raftd proxyd clientctl raftd-bench)
readonly unit_files=({raftd@,raftd-backup,raftd-renewal,proxyd,proxyd@}.service raftd-renewal.timer)
readonly needrestart=/etc/needrestart/conf.d/raftd.conf

# Prints each file that a machine gets besides the releases: its name in share/raftd, and its path on the machine. $1 is where systemd
# finds such files: /etc for install.sh, and /usr/lib for the package.
system_files() {
    local name
    for name in "${unit_files[@]}"; do
        echo "$name $1/systemd/system/$name"
    done
    echo "sysusers.conf $1/sysusers.d/raftd.conf"
    echo "needrestart.conf $needrestart"
}

fail() {
    echo "$program: $1" >&2
    exit "${2:-1}"
}

# Sets the paths below the directory $1, which is empty for the machine itself.
locate() {
    root=$1
    base=$root/opt/raftd
    units=$root/etc/systemd/system
    configuration=$root/etc/raftd
    users=$root/etc/sysusers.d/raftd.conf
    profile=$root/etc/profile.d/raftd-clientctl.sh
    links=$root/usr/local/bin
    # Some distributions leave /usr/local/bin out of sudo's path.
    links_for_sudo=("$root"/usr/bin/{clientctl,raftd-bench})
    # Exists while the Debian package manages the releases.
    packaged=$base/packaged
}

# Runs systemctl, unless --root is given or systemd does not run.
systemd() { [[ $root || ! -d /run/systemd/system ]] || systemctl "$@"; }

# Makes release $1 the current one, atomically. Running programs keep their release (release/raftd_release.py).
switch_to() {
    [[ $(readlink "$base/venv" || true) == "releases/$1" ]] && return
    ln -sfn "releases/$1" "$base/venv.new"
    mv -T "$base/venv.new" "$base/venv"
    echo "$program: $base/venv now points to release $1"
}

# Succeeds if a process runs the Python of release $1. Both tests are needed: a command line may name only the link, and in a
# container even root may be unable to read the executable's path of another user's process.
is_in_use() {
    [[ $(find /proc/[0-9]*/exe -maxdepth 0 -lname "$base/releases/$1/*" -print -quit 2>/dev/null) ]] ||
        grep -qsF "$base/releases/$1/" /proc/[0-9]*/cmdline
}

# Removes releases that no process uses, except for the latest two.
remove_old_releases() {
    local old kept=0
    while read -r old; do
        ((kept++ < 2)) || is_in_use "$old" || rm -rf "${base:?}/releases/$old"
    done < <(find "$base/releases" -mindepth 1 -maxdepth 1 -printf '%T@ %f\n' | sort -rn | cut -d' ' -f2)
}

# Lets the sandboxed renewal write to the directory that a drop-in of the operator's names.
allow_renewal() {
    local directory drop_in=$units/raftd-renewal.service.d/directory.conf
    directory=$(systemd show --value --property=Environment raftd-renewal.service | xargs -n 1 | sed -n 's/^CERTS=//p')
    # `clientctl deliver` has a drop-in of its own for /etc/raftd/renewal.
    [[ $directory && $directory != /etc/raftd/@(certs|renewal) ]] || return 0
    mkdir -p "${drop_in%/*}"
    printf '[Service]\nReadWritePaths="%s"\n' "${directory//%/%%}" >"$drop_in"
    systemd daemon-reload
}

# Lets the renewal and the backup write to their directories. If $1 names a machine's folder, installs it and starts its services.
configure() {
    allow_renewal || return
    [[ $1 || -e $configuration/backup.env ]] || return 0
    "$base/venv/bin/python" -I -m clientctl.tools.machines.raftd_python.receiver "$root" "$1"
}

# Stops and disables the services, and removes all releases. Data and configuration stay.
remove_programs() {
    local unit name
    for unit in $(systemd list-units --state=loaded --plain --no-legend 'raftd@*.service' 'proxyd*.service' raftd-{backup,nginx}.service | cut -d' ' -f1) \
        $(systemd list-unit-files --plain --no-legend --state=enabled 'raftd@*.service' 'proxyd*.service' raftd-{backup,nginx}.service | cut -d' ' -f1); do
        [[ $unit == *@.service ]] || systemd disable --quiet --now "$unit"
    done
    if systemd cat raftd-renewal.timer >/dev/null 2>&1; then
        systemd disable --quiet --now raftd-renewal.timer
    fi
    for name in "${commands[@]}"; do
        [[ $(readlink "$links/$name" || true) != /opt/raftd/* ]] || rm "$links/$name"
    done
    rm -rf "$base" "$profile" "$units/raftd-nginx.service" "$units/proxyd@.service.d/siblings.conf"
    rmdir "$units/proxyd@.service.d" "$units/proxyd.service.wants" 2>/dev/null || true
}

# Removes the files that install.sh puts into /etc. The package has its own elsewhere, which they would override; only
# that for needrestart has the same path in both.
remove_installer_files() {
    rm -f "${unit_files[@]/#/$units/}" "$users" "$configuration"/*.toml.example
}
