"""A cluster with NGINX is upgraded, changed and rolled back, while a stock client writes."""

import re
from collections import Counter

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.load import Load
from tests.e2e.machines.site import FIVE, INSTALL, Site
from tests.e2e.machines.stock_writer import CONNECTIONS
from tests.support.programs import LAST
from tests.support.waiting import block_until

pytestmark = ON_MACHINES

MAKE, SETUP, *_ = INSTALL["Five machines"]
DELIVER = "clientctl deliver"
UP_TO_DATE = "".join(f"{name}: up to date\n" for name in FIVE)


@pytest.fixture(scope="module")
def site(fleet, images, tmp_path_factory):
    made = Site(fleet, images)
    made.launch(FIVE)
    made.pause_daily_renewal()
    made.trust_host_keys()
    made.follow([MAKE])
    old = f"export PYTHONPATH={made.check_out_release(LAST)}"
    made.laptop.shell(f"{old}; {SETUP.command} --nginx && {DELIVER} --enable-auth")
    made.load = Load(made["app"], tmp_path_factory.mktemp("site"), "app/load/", "stock_writer.py")
    made.load.start()
    yield made
    made["app"].cut_power()
    made.load.stop()


def wait_until_spread(site, count):
    def connections():
        sockets = site["p1"].shell("ss -Htn state established dst 127.0.79.0/24")
        return Counter(re.findall(r"127\.0\.0\.1:(54\d\d) ", sockets))

    block_until(
        lambda: sum(2 * own >= CONNECTIONS / count for own in connections().values()) == count, connections
    )


def check_that_it_has_settled(site):
    """A former worker of NGINX could still cut its connections."""
    site["p1"].wait_for("systemctl status raftd-nginx | grep -c 'is shutting down'", "0")
    assert site.laptop.shell(DELIVER) == UP_TO_DATE
    site.check_that_all_is_well()
    site.load.check()


def test_the_upgrade_fails_no_call(site):
    assert "restarted proxyd@5402" in site.laptop.shell(f"{DELIVER} --upgrade")
    wait_until_spread(site, 2)
    check_that_it_has_settled(site)
    top = "clientctl --endpoints https://10.0.1.10:5379 top --once"
    site["p1"].wait_for(
        f"{top} | awk '/app at 10.0.1.20:/ {{print \"has\", $(NF - 5)}}'", f"has {CONNECTIONS}"
    )


def test_nor_does_another_number_of_proxyd_with_an_audit_log(site):
    log = "/var/log/raftd/proxyd/audit.jsonl"
    site.laptop.shell(f"echo 'audit-log = \"{log}\"' >>certs/p1/proxyd.toml")
    refused = site.laptop.attempt(f"clientctl setup --nginx 16 && {DELIVER} --dry-run")
    assert "16 proxyd processes need 2048" in refused.stdout + refused.stderr
    for count in (3, 2):
        site.laptop.shell(f"clientctl setup --nginx {count} && {DELIVER}")
        wait_until_spread(site, count)
    check_that_it_has_settled(site)
    for key in list(site.load.acknowledged())[-CONNECTIONS:]:
        site["p1"].wait_for(f"grep '\"{key}\"' {log}", '"address":"10.0.1.20:')


def test_the_runbooks_command_starts_the_proxyd_behind_nginx(site):
    p1 = site["p1"]
    p1.shell("systemctl stop proxyd@5402 && systemctl start proxyd raftd-backup")
    p1.wait_for("systemctl show -p SubState proxyd@5402", "running")
    assert p1.shown("proxyd", "ActiveState") == "inactive"
    site.load.check()


def test_a_hung_proxyd_is_replaced(site):
    p1 = site["p1"]
    site.load.stop()
    p1.shell("systemctl kill --signal=STOP proxyd@5401")
    for _ in range(2):
        site["app"].shell("clientctl put app/k v")
    p1.wait_for("systemctl show -p NRestarts -p SubState proxyd@5401 | sort | xargs", "=1 SubState=running")
    site.load.start()


def test_the_rollback_fails_no_call(site):
    said = site.laptop.shell(f"{DELIVER} --rollback")
    assert "restarted proxyd@5402" in said
    check_that_it_has_settled(site)
