"""The release's files, and its Debian package on a machine with a real systemd, no compiler and no network:
installation, upgrade, rollback and removal."""

import platform
import re
import tarfile

import pytest

from tests.e2e.kubernetes.control_plane import PROGRAMS
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.commands import call
from tests.e2e.machines.images import NEXT_VERSION, VERSION
from tests.repository.deploy.stack import DEPLOY
from tests.support.waiting import BOUND_S

pytestmark = ON_MACHINES

SHARE = "/opt/raftd/venv/share/raftd"
INSTALL = "apt-get install --yes ./raftd_*.deb"
UPGRADE = "apt-get install --yes ./next/raftd_*.deb"
UNITS = ("raftd@n1", "proxyd")
CLIENTCTL = f"clientctl --endpoints 127.0.0.1:5379 --timeout {BOUND_S}s"
OWN_TRUST = """
import datetime, socket, ssl, threading, zoneinfo
(server := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain("own.crt", "own.key")
ours, theirs = socket.socketpair()
threading.Thread(target=server.wrap_socket, args=(theirs, True), daemon=True).start()
with ssl.create_default_context().wrap_socket(ours, server_hostname="own"):
    print(datetime.datetime.now(zoneinfo.ZoneInfo("Own/Zone")).tzname())
"""


@pytest.fixture
def machine(fleet, images):
    """It has just installed the package."""
    (made := fleet.create("host", "10.0.1.1", images.packaged())).boot()
    made.shell(f"umask 077; {INSTALL}")
    yield made
    made.halt()


@pytest.fixture
def upgradable(fleet, images):
    """A machine that runs the examples, and has the next package at hand. Building that takes a minute."""
    (made := fleet.create("upgradable", "10.0.1.3", images.packaged(), images.next_package())).boot()
    made.shell(INSTALL)
    start_the_examples(made)
    yield made
    made.halt()


def start_the_examples(machine):
    machine.shell(f"cp {SHARE}/node.toml /etc/raftd/n1.toml && cp {SHARE}/proxyd.toml /etc/raftd")
    machine.run("systemctl", "enable", "--now", *UNITS)
    assert machine.shell(f"{CLIENTCTL} put greeting hello") == "OK\n"


def invocations(machine):
    assert [machine.shown(it, "ActiveState") for it in UNITS] == ["active", "active"]
    return [machine.shown(it, "InvocationID") for it in UNITS]


def running_release(machine):
    """Return the directory of the release that the node's process runs."""
    command_line = machine.run("cat", f"/proc/{machine.shown('raftd@n1', 'MainPID')}/cmdline")
    return command_line.partition("/bin/python")[0]


def checksums(machine, *directories):
    return machine.shell(f"find {' '.join(directories)} -type f -print0 | sort -z | xargs -0 sha256sum")


def test_the_checksums_cover_the_release(images):
    files = images.packaged().files
    checked = re.findall(r"^(.+): OK$", call("sha256sum", "--check", "SHA256SUMS", cwd=files), re.MULTILINE)
    assert {*checked, "SHA256SUMS"} == {it.name for it in files.iterdir()}
    for ending in (
        f"-{VERSION}.tar.gz",
        f"-{platform.machine()}.tar.gz",
        "-py3-none-any.whl",
        ".deb",
        ".tgz",
    ):
        assert len([it for it in checked if it.endswith(ending)]) == 1, ending
    with tarfile.open(files / f"raftd-{VERSION}.tar.gz") as source:
        assert not [it for it in source.getnames() if re.search(r"/(\.venv|\.git|build|__pycache__)/", it)]
        assert [it for it in source.getnames() if it.endswith("/.dockerignore")]


@pytest.mark.needs("kubernetes")
def test_the_charts_archive_is_whole(images):
    """The chart links to files outside of its folder."""
    (chart,) = images.packaged().files.glob("*.tgz")
    call(PROGRAMS / "helm", "lint", "--strict", chart)
    flags = ("--set=monitoring.rules=true", "--set=monitoring.dashboard=true")
    rendered = call(PROGRAMS / "helm", "template", "db", chart, *flags)
    assert "runbook_url" in rendered
    assert "panels" in rendered


def test_installing_starts_nothing(machine, images):
    assert machine.attempt("command -v cc gcc").stdout == ""
    assert machine.shell("systemctl list-units --plain --no-legend 'raftd*' 'proxyd*'") == ""
    assert machine.shown("raftd-renewal.timer", "UnitFileState") == "disabled"
    assert "python" not in machine.shell("dpkg-query --show --showformat '${Depends}' raftd")
    unsafe = "! -type l ( ! -user root -o -perm /022 -o ! -perm -004 )"
    assert machine.run("find", "/usr/lib/raftd", "/opt/raftd", "/etc/raftd", *unsafe.split()) == ""
    assert machine.shell("find /opt/raftd/venv/ -path '*/trio/__pycache__/__init__.*.pyc'")
    is_compiled = any(images.present().layer.glob("opt/**/raftd__mypyc.*"))
    for command in ("raftd", "proxyd", "clientctl", "/opt/raftd/venv/bin/raftd-bench"):
        version = machine.run("runuser", "-u", "raftd", "--", command, "--version")
        assert ("(compiled)" in version) == is_compiled


def test_the_package_and_the_installer_set_a_machine_up_alike(machine, fleet, images):
    """The units and the commands are where each may put them."""

    def set_up(it):
        units = it.shell("systemctl list-unit-files --no-legend 'raftd*' 'proxyd*' | cut -d' ' -f1").split()
        files = "find /etc/needrestart /etc/sysusers.d /usr/lib/sysusers.d -name 'raftd*' | sort | xargs cat"
        shared = f"cd {SHARE} && find . -type f -printf '%p %m\\n' | sort"
        commands = "ls /usr/bin /usr/local/bin | grep -E 'raftd|proxyd|clientctl' | sort -u"
        lines = (f"systemctl cat {' '.join(units)} | grep -v '^# /'", "id -nG raftd", shared, commands)
        return [*(it.shell(line) for line in lines), it.attempt(files).stdout]

    other = fleet.create("installed", "10.0.1.4", release := images.present())
    other.boot()
    # Two at once wait for each other.
    other.shell(f"{release.installer} & {release.installer} && wait $!")
    assert set_up(other) == set_up(machine)
    assert "override_rc" in set_up(other)[-1]
    assert other.shell(f"find {SHARE}/docs -name '*.py*'") == ""
    other.halt()


def test_every_library_comes_with_its_licence(machine):
    pinned = re.findall(r"^([\w-]+)==(\S+)", (DEPLOY / "requirements.txt").read_text(), re.MULTILINE)
    notices = machine.shell("cat /usr/share/doc/raftd/copyright")
    assert {"python", "openssl"} < set(re.findall(r"={79}\n(\w+)-\d\S+: ", notices))
    headings = re.findall(r"={79}\n(\S+) (\S+): ", notices)
    assert {(name.lower().replace("_", "-"), version) for name, version in headings} == set(pinned)


def test_the_examples_run(machine):
    start_the_examples(machine)
    assert machine.shell("dpkg --verify raftd") == ""


def test_the_machines_cas_and_time_zones_apply(machine):
    machine.shell(
        "mkdir -p /etc/ssl/certs /usr/share/zoneinfo/Own && cd /root && "
        "cp /usr/share/zoneinfo/Asia/Tokyo /usr/share/zoneinfo/Own/Zone && "
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=own -keyout own.key -out own.crt && "
        "cp own.crt /etc/ssl/certs/$(openssl x509 -hash -noout -in own.crt).0"
    )
    machine.write("/root/own.py", OWN_TRUST)
    assert machine.shell("cd /root && /opt/raftd/venv/bin/python own.py") == "JST\n"


def test_a_backup_volume_that_is_missing_does_not_fail_the_package(machine):
    machine.write("/etc/raftd/backup.env", "BACKUP_URL=/srv/volume/backup\n", 0o600)
    assert "configure.sh" in machine.shell("dpkg-reconfigure raftd 2>&1")
    assert machine.attempt(f"{SHARE}/configure.sh").returncode == 1
    machine.shell(f"mkdir /srv/volume && {SHARE}/configure.sh")
    assert machine.shown("raftd-backup", "ReadWritePaths") == "/srv/volume/backup"


def test_removing_and_purging_keep_the_data(machine):
    start_the_examples(machine)
    machine.shell("apt-get remove --yes raftd")
    assert machine.shell("systemctl list-units --plain --no-legend 'raftd*' 'proxyd*'") == ""
    assert machine.shell("find /etc/systemd /usr/bin/raftd* -xtype l 2>/dev/null; :") == ""
    machine.shell("! test -e /opt/raftd && ! test -e /usr/lib/raftd")
    kept = checksums(machine, "/var/lib/raftd", "/etc/raftd")
    assert "kept /var/lib/raftd;" in machine.shell("apt-get purge --yes raftd")
    assert checksums(machine, "/var/lib/raftd", "/etc/raftd") == kept
    machine.shell(f"{INSTALL} && systemctl start {' '.join(UNITS)}")
    assert machine.shell(f"{CLIENTCTL} get greeting") == "greeting\nhello\n"


def test_an_upgrade_leaves_the_running_services_and_their_files_alone(upgradable):
    before, release = invocations(upgradable), running_release(upgradable)
    files = checksums(upgradable, release, "/etc/raftd")
    assert "rolling-restart.sh" in upgradable.shell(UPGRADE)
    assert upgradable.shell("clientctl --version") == f"clientctl {NEXT_VERSION}\n"
    assert invocations(upgradable) == before
    assert checksums(upgradable, release, "/etc/raftd") == files
    upgradable.shell(f"{SHARE}/rolling-restart.sh")
    assert running_release(upgradable).startswith(f"/opt/raftd/releases/{NEXT_VERSION}-")
    assert upgradable.shell(f"{CLIENTCTL} get greeting") == "greeting\nhello\n"


def test_a_rollback_keeps_a_unit_of_the_administrator(upgradable):
    upgradable.shell(f"{UPGRADE} && {SHARE}/rolling-restart.sh")
    own = "/etc/systemd/system/proxyd.service"
    upgradable.shell(f"cp /usr/lib/systemd/system/proxyd.service {own}")
    upgradable.shell(f"{INSTALL} --allow-downgrades && {SHARE}/rolling-restart.sh")
    assert running_release(upgradable).startswith(f"/opt/raftd/releases/{VERSION}-")
    assert upgradable.shown("proxyd", "FragmentPath") == own


def test_the_package_takes_over_from_the_installer(fleet, images):
    release = images.present()
    machine = fleet.create("script", "10.0.1.2", release, images.next_package())
    machine.boot()
    machine.shell(release.installer)
    start_the_examples(machine)
    machine.shell(
        "systemctl enable raftd-renewal.timer && echo '# mine' >>/etc/systemd/system/proxyd.service"
    )
    before = invocations(machine)

    assert re.findall(r"saved your edited unit as (\S+);", machine.shell(UPGRADE)) == [
        "/etc/systemd/system/proxyd.service.dpkg-old"
    ]
    assert invocations(machine) == before
    assert machine.shell("find /etc/systemd /usr/local/bin -xtype l") == ""
    for unit in (*UNITS, "raftd-renewal.timer"):
        assert "/lib/systemd/system/" in machine.shown(unit, "FragmentPath")
        assert machine.shown(unit, "UnitFileState") == "enabled"
    for flags in (release.flags, "--uninstall --purge"):
        assert (
            "is installed as a package"
            in machine.attempt(f"{release.installer.removesuffix(release.flags)} {flags}").stderr
        )

    # By hand, as on a machine without SSH.
    machine.shell("clientctl setup --dir /root/certs --node n2=10.0.1.2")
    machine.run("systemctl", "stop", *UNITS)
    assert "started raftd@n2" in machine.shell(f"{SHARE}/configure.sh /root/certs/n2")
    machine.shell("apt-get remove --yes raftd")
    assert machine.shell("find /etc/systemd /usr/local/bin -xtype l") == ""
