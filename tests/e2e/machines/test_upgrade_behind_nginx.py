"""A cluster with NGINX is upgraded, changed and rolled back, while a stock client writes. It begins with the
last release that knew neither PROXY headers nor the change buffer, which both directions have to adapt to."""

import re
from collections import Counter

import pytest

from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.images import BEFORE_PROXY_HEADERS
from tests.e2e.machines.load import Load
from tests.e2e.machines.site import FIVE, HOME, INSTALL, Site
from tests.e2e.machines.stock_writer import CONNECTIONS
from tests.support.waiting import block_until

pytestmark = ON_MACHINES

MAKE, SETUP, *_ = INSTALL["Five machines"]
DELIVER = "clientctl deliver"
UP_TO_DATE = "".join(f"{name}: up to date\n" for name in FIVE)
BUFFER_ROWS = """
from pathlib import Path
from raftd.kv import TABLES
from raftd.store import Store
from raftd.store.limits import BufferLimits

with Store.open(Path("/var/lib/raftd/n3"), tables=TABLES) as store:
    store.change_buffer.limits = BufferLimits(1, table_divisor=1, scattered_distance=0, merged_pages=0.0)
    tables = store.begin_write()
    tables.put_all("keys", dict(tables.scan("keys", b"")))
    store.write(tables.freeze())
    store.flush(store.state.applied_index)
"""
"""Leaves rows in the change buffer, as a crash does with a large database."""


@pytest.fixture(scope="module")
def site(fleet, images, tmp_path_factory):
    made = Site(fleet, images)
    made.launch(FIVE)
    made.pause_daily_renewal()
    made.trust_host_keys()
    made.follow([MAKE])
    old = f"export PYTHONPATH={made.check_out_release(BEFORE_PROXY_HEADERS)}"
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
    assert "reloaded raftd-nginx" in site.laptop.shell(f"{DELIVER} --upgrade")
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
    assert "16 proxyd need 2048" in refused.stdout + refused.stderr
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
    site["n3"].write("/run/buffer_rows.py", BUFFER_ROWS)
    site["n3"].shell(
        "systemctl stop raftd@n3 && runuser -u raftd /opt/raftd/venv/bin/python /run/buffer_rows.py"
    )
    said = site.laptop.shell(f"{DELIVER} --upgrade --software {HOME}/{BEFORE_PROXY_HEADERS}")
    assert "reloaded raftd-nginx" in said
    assert "prepared its data for the earlier release" in said
    check_that_it_has_settled(site)


def test_a_stray_proxyd_of_that_release_is_noticed_and_stopped(site):
    p1 = site["p1"]
    # One that cannot write the audit log ends for good, and is no danger to NGINX's port.
    p1.attempt("systemctl start proxyd")
    assert (p1.shown("proxyd", "ActiveState"), p1.shown("proxyd", "ExecMainStatus")) == ("failed", "2")
    p1.write("/etc/systemd/system/proxyd.service.d/audit.conf", "[Service]\nLogsDirectory=raftd/proxyd\n")
    p1.attempt("systemctl daemon-reload && systemctl start proxyd")
    site.laptop.wait_for("clientctl doctor", "p1: a lone proxyd keeps restarting")
    assert "p1: stopped proxyd\n" in site.laptop.shell(DELIVER)
    check_that_it_has_settled(site)
