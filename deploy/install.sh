#!/usr/bin/env bash
# Installs raftd, proxyd, clientctl and bench on this machine, upgrades them in place, or removes them. Run as root. It is for
# machines on which raftd is not installed as a Debian package.
#
#   install.sh                       build this checkout's release, and install it; running services keep theirs until
#                                    rolling-restart.sh
#   install.sh --release FILE        install a prebuilt archive instead, which needs no network. It only needs this script
#                                    and machine.sh, both of which are in the archive's share/raftd
#   install.sh --build DIR           only build the archive, into DIR; needs no root
#   install.sh --uninstall           stop the services and remove the programs; keep data, configuration and user
#   install.sh --uninstall --purge   remove data, configuration, the renewal's SSH key and user as well; keep the backup
#
#   --pure       do not compile; this saves a few minutes of build time, but the servers are slower
#   --root DIR   install below DIR, for tests: creates no user and leaves services alone; needs no root
#
# Building needs PyPI, conda-forge, 1.5 GiB of memory, and python3.15 or any python3 with its venv.
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)
readonly here
# The services do not run as root, and must be able to read the programs.
umask 022

readonly program=install.sh turn_wait_s=3600
# shellcheck source=deploy/machine.sh
source "$here/machine.sh"

root='' release='' uninstall='' purge='' build='' pure=''
while (($#)); do
    case $1 in
        --release | --root | --build)
            [[ ${2:-} ]] || fail "$1 needs a value" 2
            declare "${1#--}=$2"
            shift 2
            ;;
        --uninstall | --purge | --pure)
            declare "${1#--}=yes"
            shift
            ;;
        --help | -h)
            sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"
            exit
            ;;
        -*) fail "unknown option $1; see install.sh --help" 2 ;;
        *) fail "unexpected argument $1; pass an archive with --release, and a machine's folder to configure.sh" 2 ;;
    esac
done
[[ ! $purge || $uninstall ]] || fail '--purge needs --uninstall' 2
[[ ! $uninstall || ! $release$build$pure ]] || fail '--uninstall excludes --release, --build and --pure' 2
[[ ! $release || ! $build$pure ]] || fail '--release does not build anything, so it cannot be used with --build or --pure' 2
[[ ! $release || -f $release ]] || fail "the archive $release does not exist" 2
[[ $release || $uninstall || -d $here/release ]] || fail 'this is not a checkout; use --release with an archive' 2
[[ ! $root ]] || root=$(mkdir -p "$root" && cd "$root" && pwd)
[[ $root || $build || $EUID -eq 0 ]] || fail 'only root can install to /opt; use sudo, or --root DIR for a trial' 2

locate "$root"
[[ $build || ! -e $packaged ]] ||
    fail 'raftd is installed as a package: upgrade or remove it with apt-get, and configure it with /opt/raftd/venv/share/raftd/configure.sh' 2

# Waits until no other run of this script changes this machine.
take_turn() {
    mkdir -p "$root/run"
    exec 9>"$root/run/raftd-install.lock"
    flock --nonblock 9 && return
    echo 'install.sh: waiting for another run of install.sh'
    flock --timeout "$turn_wait_s" 9 || fail "another run of install.sh did not finish within $turn_wait_s s"
}

can_run() { "$1/bin/python" -I -c 'import ssl, lmdb, raftd.main' 2>"$scratch/errors"; }

# Unpacks the archive $1 as releases/$name, and sets `name`. That release is kept if it is there already, and works.
add_release() {
    local processor
    read -r name processor < <(tar --extract --gzip --file "$1" --to-stdout --occurrence --wildcards --no-wildcards-match-slash \
        '*/release' 2>/dev/null) && [[ $name == [0-9]*([-.+[:alnum:]]) ]] ||
        fail "$1 is not a release archive; nothing was changed"
    [[ $processor == "$(uname -m)" ]] || fail "$1 is for $processor, and this machine has $(uname -m); nothing was changed"
    if [[ ! -e $base/releases/$name/complete ]] || ! can_run "$base/releases/$name"; then
        tar --extract --gzip --no-same-owner --file "$1" --directory "$scratch" 2>"$scratch/errors" ||
            fail "cannot unpack $1 ($(grep --max-count=1 . "$scratch/errors")); nothing was changed"
        can_run "$scratch/$name" || fail "the release does not run here ($(tail -n 1 "$scratch/errors")); nothing was changed"
        [[ ! $root ]] || sed -i "1s|^#!|#!$root|" "${commands[@]/#/$scratch/$name/bin/}"
        # Before it counts as complete: a loss of power must not leave empty files.
        sync --file-system "$scratch"
        touch "$scratch/$name/complete"
        mkdir -p "$base/releases"
        rm -rf "${base:?}/releases/$name"
        mv "$scratch/$name" "$base/releases"
    fi
    touch "$base/releases/$name"  # the newest, for remove_old_releases
}

# Installs the units and the examples from the directory $1.
install_files() {
    local file target example
    mkdir -p "$links"
    install -d -m 755 "$configuration" "$configuration/tls"
    while read -r file target; do
        install -D -m 644 "$1/$file" "$root$target"
    done < <(system_files /etc)
    for example in "$1"/*.toml; do
        install -m 644 "$example" "$configuration/$(basename "$example").example"
    done
    [[ $root ]] || systemd-sysusers "$users"
    local name
    for name in "${commands[@]}"; do
        # A file of that name that is no link belongs to somebody else and is kept.
        [[ -e $links/$name && ! -L $links/$name ]] || ln -sfn "/opt/raftd/venv/bin/$name" "$links/$name"
    done
    for name in "${links_for_sudo[@]}"; do
        mkdir -p "${name%/*}"
        [[ -e $name || -L $name ]] || ln -s "/opt/raftd/venv/bin/${name##*/}" "$name"
    done
    systemd daemon-reload
}

# Removes the key with which `clientctl setup --renew-on` lets another machine log in, or without --purge names its files.
remove_renewal_key() {
    local user home line='renew-certificates.sh receive.* raftd-renewal$'
    while IFS=: read -r user _ _ _ _ home _; do
        grep -qs "$line" "$home/.ssh/authorized_keys" || continue
        # As the user, who could have replaced the file by a link.
        if [[ $purge ]] && runuser -u "$user" -- sed -i --follow-symlinks "/$line/d" "$home/.ssh/authorized_keys"; then
            echo "install.sh: removed the renewal's SSH key from $home/.ssh/authorized_keys"
        else
            echo "install.sh: kept the renewal's SSH key in $home/.ssh/authorized_keys"
        fi
    done < <(getent passwd)
}

name_backup() {
    local url=''
    [[ ! -e $configuration/backup.env ]] || url=$(sed -n 's/^ *BACKUP_URL *= *//p' "$configuration/backup.env" | tr -d '\r' | tail -n 1)
    [[ $url || ! -d $root/var/lib/raftd-backup ]] || url=/var/lib/raftd-backup
    [[ ! $url ]] || echo "install.sh: kept the backup in $url; delete it yourself if you no longer need it"
}

remove_everything() {
    remove_programs
    remove_installer_files
    rm -f "$root$needrestart"
    local link
    for link in "${links_for_sudo[@]}"; do
        [[ $(readlink "$link" || true) != /opt/raftd/* ]] || rm "$link"
    done
    [[ $root ]] || remove_renewal_key
    name_backup
    systemd daemon-reload
    if [[ $purge ]]; then
        rm -rf "$configuration" "$root/var/lib/raftd-renewal" "$units"/{raftd@,raftd-backup,raftd-renewal,proxyd@,proxyd.}*.service.d
        rm -rf "$units/raftd-renewal.timer.d"
        # The directory may be a mount point, which cannot be removed.
        [[ ! -d $root/var/lib/raftd ]] || find "$root/var/lib/raftd" -mindepth 1 -delete
        rmdir "$root/var/lib/raftd" 2>/dev/null || true
        [[ $root ]] || ! id raftd >/dev/null 2>&1 || userdel raftd
        echo 'install.sh: removed programs, data and configuration'
    else
        echo "install.sh: removed programs; kept $configuration and $root/var/lib/raftd (--purge removes them too)"
    fi
}

if [[ ! $release && ! $uninstall ]]; then
    python=$("$here/python.sh")
    release=$(cd "$here/.." && "$python" -B -m deploy.release ${pure:+--pure})
fi
if [[ $build ]]; then
    install -D -m 644 --target-directory "$build" "$release"
    exit
fi
take_turn
if [[ $uninstall ]]; then
    remove_everything
    exit
fi
# On the file system of the releases, so that one appears there whole or not at all.
scratch=$base/unpacking
rm -rf "$scratch"
mkdir -p "$scratch"
trap 'rm -rf "$scratch"; rmdir "$base" 2>/dev/null || true' EXIT
add_release "$release"
install_files "$base/releases/$name/share/raftd"
switch_to "$name"
remove_old_releases
configure '' || fail 'fix the problem above, and run install.sh again'
echo "install.sh: release $name is installed; configure it with clientctl deliver, or by hand as shown in $configuration/*.example"
