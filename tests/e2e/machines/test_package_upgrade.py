"""Five machines go from the last release's Debian package to this one's and back, by apt and without
`deliver`, while a client writes."""

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.load import Load
from tests.e2e.machines.manual import NODES
from tests.e2e.machines.site import FIVE, INSTALL, Site
from tests.support.programs import LAST

pytestmark = ON_MACHINES

_, SETUP, *_ = INSTALL["Five machines"]
INSTALL_LAST = f"apt-get install --yes --allow-downgrades --reinstall /checkout/{LAST}/raftd_*.deb"
INSTALL_PRESENT = "apt-get install --yes --reinstall /checkout/raftd_*.deb"
RESTART = "/opt/raftd/venv/share/raftd/rolling-restart.sh && systemctl try-restart raftd-backup"


@pytest.fixture(scope="module")
def site(fleet, images, tmp_path_factory):
    made = Site(fleet, images, images.packaged(), images.last_package(), installer=INSTALL_LAST)
    made.launch(FIVE)
    made.pause_daily_renewal()
    made.trust_host_keys()
    made.laptop.shell(f"{SETUP.command} && clientctl deliver --enable-auth")
    made.load = Load(made["app"], tmp_path_factory.mktemp("site"), "app/load/")
    made.load.start()
    yield made
    made["app"].cut_power()
    made.load.stop()


def installed(site):
    (release,) = {site[name].shell("readlink -f /opt/raftd/venv").strip() for name in FIVE}
    return release


def restart_in_turn(site):
    """Yield each server's name once it runs the installed release, the leader's last."""
    for name in ["p1", *sorted(NODES, key=site.leader().__eq__)]:
        site[name].shell(RESTART)
        pid = site[name].shown(f"raftd@{name}" if name in NODES else "proxyd", "MainPID")
        assert site[name].run("cat", f"/proc/{pid}/cmdline").startswith(f"{installed(site)}/")
        site.load.check()
        yield name


def test_the_upgrade(site):
    before = installed(site)
    for machine in site.machines.values():
        machine.run("sh", "-c", INSTALL_PRESENT)
    reports = [site.laptop.attempt("clientctl doctor").stdout for _ in restart_in_turn(site)]
    assert installed(site) != before
    assert [report.count("is unfinished") for report in reports] == [3, 2, 1, 0]
    site.check_that_all_is_well()


def test_the_rollback(site):
    for machine in site.machines.values():
        machine.run("sh", "-c", INSTALL_LAST)
    assert sorted(restart_in_turn(site)) == [*NODES, "p1"]
    site.check_that_all_is_well()
