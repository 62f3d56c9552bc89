"""What an operator does without raftd's commands: updates, reboots and new volumes. The machines begin
with the last release, and with a web server that the next update would start."""

from contextlib import contextmanager

import pytest

from docs.generators.console import blocks, sections
from tests.e2e.machines import ON_MACHINES
from tests.e2e.machines.load import Load
from tests.e2e.machines.manual import NODES, follow
from tests.e2e.machines.site import FIVE, HOME, INSTALL, Site
from tests.support.programs import LAST

pytestmark = ON_MACHINES

MAKE, SETUP, *_ = INSTALL["Five machines"]
DELIVER = "clientctl deliver"
PROXIES = ("p1", "p2")
UPDATE = "apt-get install --yes --reinstall nginx nginx-common libnginx-mod-stream"
"""It runs the same scripts as an update does."""
PORTS = "ss -Hltn | awk '{print $4}' | sort"


@pytest.fixture(scope="module")
def site(fleet, images):
    made = Site(fleet, images, suite="trixie")
    made.launch((*FIVE, "p2"))
    for name in PROXIES:
        made[name].shell("dpkg --purge $(dpkg-query --show --showformat '${Package} ' '*nginx*')")
    made.pause_daily_renewal()
    made.trust_host_keys()
    made.follow([MAKE])
    old = f"export PYTHONPATH={made.check_out_release(LAST)}"
    second = "--proxy p2=10.0.1.9 --ssh p2=203.0.113.9"
    made.laptop.shell(f"{old}; {SETUP.command} {second} --nginx && {DELIVER} --enable-auth")
    for name in PROXIES:  # as an earlier `deliver` left it: installed while masked, then unmasked
        made[name].shell("systemctl unmask nginx")
    made["app"].shell("clientctl put app/greeting hello")
    return made


@contextmanager
def no_call_fails(site, directory, program="writer.py"):
    load = Load(site["app"], directory, f"app/{directory.name}/", program)
    load.start()
    try:
        yield
        load.check()
    finally:
        load.stop()


def test_the_upgrade_masks_the_web_server_unless_it_runs(site, tmp_path):
    site["p2"].shell(UPDATE)
    with no_call_fails(site, tmp_path):
        said = site.laptop.shell(f"{DELIVER} --upgrade --pure")
    assert [line[:2] for line in said.splitlines() if "masked nginx" in line] == ["p1"]
    assert site["p2"].shown("nginx", "ActiveState") == "active"
    (line,) = (it for it in site.laptop.attempt("clientctl doctor").stdout.splitlines() if "port 80" in it)
    site[line[:2]].shell(line.split("`")[1], as_user=True)
    site.check_that_all_is_well()


def test_doctor_leaves_an_edited_default_site_alone(site):
    file = "/etc/nginx/sites-available/default"
    site["p2"].shell(f"cp {file} /root/site && echo 'server {{ listen 80; root /srv; }}' >{file}")
    site["p2"].shell("systemctl unmask nginx && systemctl start nginx")
    site.check_that_all_is_well()
    site["p2"].shell(f"systemctl mask --now nginx && cp /root/site {file}")


def test_an_update_opens_no_port(site, tmp_path):
    with no_call_fails(site, tmp_path, "busy_writer.py"):
        for name in PROXIES:
            before = site[name].shell(PORTS)
            site[name].shell(UPDATE)
            assert (site[name].shell(PORTS), ":80\n" in before) == (before, False)


def test_a_clean_reboot_of_any_server_fails_no_call(site, tmp_path):
    with no_call_fails(site, tmp_path, "busy_writer.py"):
        for name in (*PROXIES, *NODES):
            site[name].reboot()
            site.check_that_all_is_well()


def test_moved_data_is_not_overlooked(site):
    n2 = site["n2"]
    n2.shell("systemctl stop raftd@n2 && mv /var/lib/raftd/n2 /srv/n2")
    n2.attempt("""echo 'data-dir = "/srv/n2"' >>/etc/raftd/n2.toml; systemctl start raftd@n2""")
    site.laptop.wait_for("clientctl doctor", "points to /srv/n2, which has data")
    n2.shell("echo '/srv/n2 /var/lib/raftd/n2 none bind 0 0' >>/etc/fstab")
    n2.shell("systemctl daemon-reload && systemctl start raftd@n2")
    site.check_that_all_is_well()


def test_the_guide_moves_the_data_to_another_volume(site, tmp_path):
    n1, members = site["n1"], site["n1"].shell("clientctl member list")
    # A container cannot mount a device at its boot.
    n1.shell("mkdir /srv/volume /mnt/data && echo '/srv/volume /mnt/data none bind 0 0' >>/etc/fstab")
    n1.shell("mount /mnt/data")
    steps = sections("guides/operate.md")["Move the data to another volume"]
    with no_call_fails(site, tmp_path):
        site.follow(steps)
        assert n1.attempt(steps[0].command).returncode, "a repetition must stop before it changes anything"
        n1.reboot()
        site.check_that_all_is_well()
    n1.shell("test /srv/volume/raftd/n1/log.mdb -ef /var/lib/raftd/n1/log.mdb")
    assert n1.shell("clientctl member list") == members


def test_a_restore_by_hand_fills_mount_points(site):
    """n3 is away, and keeps the data of the former cluster."""
    site["n3"].halt()
    snapshot, *others = blocks("guides/restore.md")["Restore by hand"]
    site.follow(snapshot)
    site["n2"].shell("mkdir /var/lib/raftd/n2/lost+found")
    for name in NODES[:2]:
        site[name].path("/root/restored.db").write_bytes(site["p1"].path("/root/restored.db").read_bytes())
    for block in (*others, *blocks("guides/restore.md")["Restore without a dead machine"]):
        follow(site.fleet, block, NODES[:2])
    site["app"].wait_for("clientctl get app/greeting", "hello")


def test_a_node_that_returns_with_old_data_is_added_again(site):
    site.laptop.attempt(f"clientctl setup --remove n3 && {DELIVER}")
    site["n3"].boot()
    site.laptop.shell("clientctl setup --node n3=10.0.1.13 --ssh n3=203.0.113.13")
    assert "the data on n3 belongs to another cluster" in site.laptop.attempt(f"{DELIVER} --dry-run").stdout
    site["n3"].shell("systemctl stop raftd@n3")
    said = site.laptop.shell(f"{DELIVER} 2>&1")
    assert ("n3: move its data aside" in said, "moved its data to" in said) == (True, True)
    site.check_that_all_is_well()


def test_a_downgrade_remembers_not_to_compile(site, tmp_path):
    with no_call_fails(site, tmp_path):
        said = site.laptop.shell(f"{DELIVER} --upgrade --software {HOME}/{LAST}")
    assert said.count("installed raftd (plain Python)") == len(FIVE) + 1
    site.check_that_all_is_well()
