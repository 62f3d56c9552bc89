#!/usr/bin/env bash
# Installs raftd, proxyd, clientctl and bench on this machine, upgrades them in place, or removes them. Run as root. It is for
# machines that have no Debian package of raftd.
#
#   install.sh                       install or upgrade; running services keep their release until rolling-restart.sh
#   install.sh FOLDER                the same, and configure and start this machine from its folder, without `clientctl deliver`
#   install.sh --uninstall           stop the services and remove the programs; keep data, configuration and user
#   install.sh --uninstall --purge   remove data, configuration, the renewal's SSH key and user as well; keep the backup
#   install.sh --build DIR           only build the wheel, into DIR, for --wheel on other machines; needs no root
#
#   --compiled        compile the modules that every call passes through, which takes minutes; the wheel then fits machines
#                     with this Python, processor and C library. By default an installation does so where there is a C
#                     compiler with Python's headers and 1,000 MiB of free memory, and --build does not
#   --pure            do not compile
#   --wheel FILE      install this wheel of raftd; by default one is built from the source tree of this script
#   --wheels DIR      take all packages from DIR instead of PyPI. Fill it on a machine that is alike:
#                     pip download --dest DIR --requirement requirements.txt --requirement requirements-build.txt
#   --python PYTHON   by default the newest of python3.15 to python3.11, then python3
#   --root DIR        install below DIR, for tests: creates no user and leaves services alone; needs no root
#
# Requirements: apt-get install python3-venv on Debian 12, 13 and Ubuntu 24.04; dnf install python3.11 on Amazon Linux 2023.
# Dependencies are pinned with hashes in requirements.txt, which `make requirements` writes.
set -Eeuo pipefail
here=$(cd "$(dirname "$0")" && pwd)
readonly here
# pip would take packages on PYTHONPATH for installed ones and leave them out of /opt.
unset PYTHONPATH PYTHONHOME
# The services do not run as root, and must be able to read the programs.
umask 022

readonly program=install.sh turn_wait_s=3600 compiler_memory_mib=1000
# shellcheck source=deploy/machine.sh
source "$here/machine.sh"

root='' wheel='' wheels='' python='' uninstall='' purge='' build='' compiled='' pure='' folder=''
while (($#)); do
    case $1 in
        --wheel | --wheels | --python | --root | --build)
            [[ ${2:-} ]] || fail "$1 needs a value" 2
            declare "${1#--}=$2"
            shift 2
            ;;
        --uninstall | --purge | --compiled | --pure)
            declare "${1#--}=yes"
            shift
            ;;
        --help | -h)
            sed -n '2,/^set /{/^set /d;s/^# \{0,1\}//;p}' "$0"
            exit
            ;;
        -*) fail "unknown option $1; see install.sh --help" 2 ;;
        *)
            [[ ! $folder ]] || fail "give one folder, not $folder and $1" 2
            folder=$1
            shift
            ;;
    esac
done
[[ ! $folder || ! $uninstall$build ]] || fail 'a folder excludes --uninstall and --build' 2
[[ ! $purge || $uninstall ]] || fail '--purge needs --uninstall' 2
[[ ! $compiled || ! $pure ]] || fail '--compiled and --pure exclude each other' 2
[[ ! $root ]] || root=$(mkdir -p "$root" && cd "$root" && pwd)
[[ $root || $build || $EUID -eq 0 ]] || fail 'only root can install to /opt; use sudo, or --root DIR for a trial' 2

locate "$root"
[[ ! $folder ]] || check_folder "$folder"
[[ $build || ! -e $packaged ]] ||
    fail 'raftd is installed as a package: upgrade or remove it with apt-get, and configure it with /opt/raftd/venv/share/raftd/configure.sh' 2

find_python() {
    local candidate without_venv='' unfit='not (3, 11) <= sys.version_info[:2] <= (3, 15)'
    # The services cannot read home directories (ProtectHome).
    [[ $root || $build ]] || unfit+=' or sys.base_prefix.startswith(("/home/", "/root/", "/run/user/"))'
    for candidate in ${python:-python3.15 python3.14 python3.13 python3.12 python3.11 python3}; do
        "$candidate" -c "import sys; sys.exit($unfit)" >/dev/null 2>&1 || continue
        if "$candidate" -c 'import venv, ensurepip' >/dev/null 2>&1; then
            command -v "$candidate"
            return
        fi
        without_venv=$candidate
    done
    [[ ! $without_venv ]] || fail "$without_venv has no venv module; apt-get install python3-venv"
    [[ ! $python ]] || fail "cannot use $python: it must be Python 3.11 to 3.15, and not in a home directory"
    fail 'found no Python 3.11 to 3.15 outside of home directories; apt-get install python3 python3-venv, or dnf install python3.11'
}

# Runs pip of the virtual environment $1.
pip() {
    local environment=$1
    shift
    "$environment/bin/python" -m pip --quiet --disable-pip-version-check --no-input "$@"
}

# Installs packages into the virtual environment $1, with --wheels from that directory only.
install_into() {
    local environment=$1
    shift
    pip "$environment" install --retries 2 ${wheels:+--no-index --find-links "$wheels"} "$@" 2>"$scratch/errors" && return
    cat "$scratch/errors" >&2
    # pip ends by saying that the package does not exist.
    ! grep -qE 'after connection broken|Max retries exceeded|Could not fetch URL' "$scratch/errors" ||
        fail 'this machine cannot reach PyPI; allow that, or install offline: the Debian package (clientctl deliver --software FILE.deb), or install.sh --wheels DIR'
    return 1
}

# Waits until no other run of this script changes this machine.
take_turn() {
    mkdir -p "$root/run"
    exec 9>"$root/run/raftd-install.lock"
    flock --nonblock 9 && return
    echo 'install.sh: waiting for another run of install.sh'
    flock --timeout "$turn_wait_s" 9 || fail "another run of install.sh has not ended within $turn_wait_s s"
}

readonly sources=(proto raftd proxyd clientctl bench setup.cfg setup.py pyproject.toml README.md LICENSE)

# Builds a wheel of this tree in $1/dist. The build is reproducible, so that installing the same tree again changes nothing.
build_wheel() {
    local needed=(--requirement "$here/requirements-build.txt")
    # The compiler of Python reads the types of what is imported.
    [[ ! $compiled ]] || needed+=(--requirement "$here/requirements.txt" --requirement "$here/requirements-compile.txt")
    mkdir "$1/tree"
    (cd "$here/.." && cp -R "${sources[@]}" "$1/tree")
    find "$1/tree" -name __pycache__ -prune -exec rm -rf {} +
    "$found" -m venv "$1/venv"
    install_into "$1/venv" --no-compile --require-hashes --only-binary :all: "${needed[@]}"
    SOURCE_DATE_EPOCH=315532800 RAFTD_COMPILE=$compiled \
        pip "$1/venv" wheel --no-deps --no-build-isolation --wheel-dir "$1/dist" "$1/tree"
}

# Checks whether this machine has a C compiler and Python's headers.
can_compile() {
    "$found" - <<'END'
import os, shutil, sys, sysconfig

compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
headers = os.path.join(sysconfig.get_path("include"), "Python.h")
sys.exit(not (shutil.which(compiler) and os.path.exists(headers)))
END
}

# mypyc peaks at 841 MiB.
has_memory_to_compile() {
    (($(sed -n 's/^MemAvailable: *\([0-9]*\).*/\1/p' /proc/meminfo) >= compiler_memory_mib * 1024)) && return
    echo "install.sh: compiling needs $compiler_memory_mib MiB of free memory; plain Python is installed" >&2
    return 1
}

# Sets `wheel` to a compiled wheel of this tree, if one can be built. It is kept for the next installation.
find_compiled_wheel() {
    local kept
    kept=$(cd "$here/.." && find "${sources[@]}" -type f -not -name '*.pyc' -print0 | sort -z | xargs -0 sha256sum)
    kept=$base/wheels/$("$found" --version | cat - <(echo "$kept${MYPYC_OPT_LEVEL:-}") "$here"/requirements*.txt | sha256sum | cut -c1-12)
    if [[ ! -e $kept ]]; then
        echo 'install.sh: compiling raftd takes some minutes; --pure leaves it out'
        nice "$here/install.sh" --build "$scratch/compiled" --compiled --python "$found" ${wheels:+--wheels "$wheels"} || {
            echo 'install.sh: raftd could not be compiled; plain Python is installed' >&2
            return
        }
        rm -rf "$base/wheels"
        mkdir -p "$base/wheels"
        mv "$scratch/compiled" "$kept"
    fi
    wheel=$(echo "$kept"/raftd-*.whl)
}

# Installs wheel $1 with its dependencies into a new virtual environment releases/$release, and sets `release`. A complete
# environment of the same release is kept.
make_release() {
    local version
    version=$(basename "$1" | cut -d- -f2)
    release=$version-$(cat "$1" "$here"/{requirements.txt,*.service,*.timer,*.sh} <("$found" --version) | sha256sum | cut -c1-12)
    if [[ -e $base/releases/$release/complete ]]; then
        touch "$base/releases/$release"  # the newest, for remove_old_releases
        return
    fi
    rm -rf "${base:?}/releases/$release"
    mkdir -p "$base/releases"
    "$found" -m venv "$base/releases/$release"
    install_into "$base/releases/$release" --require-hashes --only-binary :all: --requirement "$here/requirements.txt"
    pip "$base/releases/$release" install --no-deps --no-index "$1"
    pip "$base/releases/$release" check
    local share=$base/releases/$release/share/raftd
    mkdir -p "$share"
    install -m 644 "$here"/*.{service,timer} "$here"/examples/*.toml "$here"/{requirements.txt,machine.sh} "$share"
    install -m 755 "$here"/{configure,rolling-restart,renew-certificates}.sh "$share"
    cp --recursive --no-preserve=mode "$here"/{grafana,nginx,prometheus} "$share"
    [[ ! -d $here/../docs ]] || cp --recursive --no-preserve=mode "$here/../docs" "$share"
    # The machine gets the manual, without the programs that write it.
    rm -rf "$share"/docs/{generators,__init__.py,__pycache__}
    touch "$base/releases/$release/complete"
}

install_files() {
    local file target example
    mkdir -p "$links"
    install -d -m 755 "$configuration" "$configuration/tls"
    while read -r file target; do
        install -D -m 644 "$here/$file" "$root$target"
    done < <(system_files /etc)
    for example in "$here"/examples/*.toml; do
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

[[ $build ]] || take_turn
if [[ $uninstall ]]; then
    remove_everything
    exit
fi
found=$(find_python)
[[ ! $compiled ]] || can_compile || fail "--compiled needs a C compiler and Python's headers: apt-get install gcc python3-dev"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
if [[ ! $wheel && ! $build && ! $pure ]] && can_compile && { [[ $compiled ]] || has_memory_to_compile; }; then
    find_compiled_wheel
fi
if [[ ! $wheel ]]; then
    build_wheel "$scratch"
    wheel=$(echo "$scratch"/dist/raftd-*.whl)
fi
if [[ $build ]]; then
    install -D -m 644 --target-directory "$build" "$wheel"
    exit
fi
[[ -f $wheel ]] || fail "wheel $wheel does not exist"
make_release "$wheel"
install_files
switch_to "$release"
remove_old_releases
configure "$folder" || fail 'correct that, and run install.sh again'
if [[ $folder ]]; then
    echo "install.sh: release $release is installed, and configured from $folder"
else
    echo "install.sh: release $release is installed; configure it by clientctl deliver, or as in $configuration/*.example"
fi
