"""What can go wrong with the five machines of the install guide, and where the runbook deals with it."""

import shlex
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from docs.generators.console import blocks
from tests.e2e.machines.fleet import each
from tests.e2e.machines.manual import NODES, follow

PAGES = ("runbook.md", "guides/restore.md")
RUNBOOK = {heading: found for page in PAGES for heading, found in blocks(page).items()}
BACKUP = "/var/lib/raftd-backup"
DELIVER = "clientctl deliver"
RESTORE, BY_HAND = "Restore a backup", "Restore by hand"
REVISION = "$(clientctl get x -w json | grep -o '\"revision\": *[0-9]*' | tr -dc 0-9)"


def nothing(site):
    pass


class Incident(NamedTuple):
    """`doctor` must print each of `diagnosis`. The remedy is the sections with these `headings`, or only
    those of their blocks that `chosen` selects."""

    cause: Callable
    headings: tuple[str, ...]
    diagnosis: tuple[str, ...] = ()
    chosen: slice = slice(None)
    tidy_up: Callable = nothing
    follow_up: Callable = nothing
    """What the section leaves to another page."""


HUNG_JOB = """
queue = client.queue("app/mail")
queue.put("bad", id="invoice-18")
queue.work(lambda job: (queue.stop(), 1 / 0), max_attempts=1)
queue.put("hung", id="invoice-17")
held = queue.take()
"""
HUNG_LOCK = """
lease = client.lease(10, lease_id=0x694D7A3C0F5E1B02).__enter__()
held = client.lock("app/locks/backup", lease=lease)
"""


def hang(preparation, site):
    """Start a program that holds something until it is taken away."""
    program = f"""import time
from clientctl.sync import Client
client = Client.from_config()
{preparation}
with held as it:
    print("holding", flush=True)
    while not it.lost:
        time.sleep(0.1)
"""
    site["app"].shell(f"/opt/raftd/venv/bin/python -c {shlex.quote(program)} >hung.log 2>&1 &")
    site["app"].wait_for("cat hung.log", "holding")


def until_the_hung_program_ends(site):
    site["app"].wait_for("cat hung.log", "LeaseLost")


def stop_a_majority(site):
    for name in ("n2", "n3"):
        site[name].shell("systemctl stop raftd@$NODE")


def lose_a_majority(site):
    """n1 has every acknowledged write, because the last ones need its vote."""
    site["n2"].shell("systemctl stop raftd@n2")
    site.load.wait_for_a_write()
    site["n3"].shell("systemctl stop raftd@n3")
    for name in ("n2", "n3"):
        site[name].shell("rm -r /var/lib/raftd/$NODE && systemctl start raftd@$NODE")
    site["n2"].wait_for("journalctl --boot -u raftd@n2", "has the cluster's data, but no quorum")


def go_back_to_the_backup(site):
    """Expect the loss of the writes that the backup does not have yet."""
    last = site.load.wait_for_the_backup(site["p1"], BACKUP)
    # The restored cluster's revisions begin at the time in microseconds.
    began_us = time.time() * 1e6

    def is_lost(revision):
        """A restore that is typed again after it has ended goes back once more."""
        again = site["n1"].path("/var/lib/raftd").glob("n1.restore-*")
        return last < revision < max([began_us, *(int(path.name.split("-")[1]) * 1e6 for path in again)])

    site.is_lost = is_lost


def empty_all_volumes(site):
    go_back_to_the_backup(site)
    each(lambda name: site[name].shell("systemctl stop raftd@$NODE && rm -r /var/lib/raftd"), NODES)
    site.reboot(NODES)
    for name in NODES:
        site[name].wait_for("journalctl --boot -u raftd@$NODE", "All nodes have lost their data")


def lose_all_machines(site):
    go_back_to_the_backup(site)
    site.launch(NODES)


def interrupt_restores(site):
    """Kill the command in each phase in turn, so that each run meets what the last has left."""
    go_back_to_the_backup(site)
    for phase in (
        "restoring it into a new",
        "stopping the nodes",
        "replacing the nodes",
        "waiting for the restored",
    ):
        interrupt_restore(site, phase)


def interrupt_restore(site, phase):
    site.laptop.shell(f"exec 3< <(exec clientctl restore --yes 2>&1); grep -q '{phase}' <&3 && kill -KILL $!")


def restore_with_a_dead_machine(site):
    go_back_to_the_backup(site)
    site.launch(["n3"])  # without a configuration, it is as good as dead
    make, fill, start = RUNBOOK[BY_HAND]
    follow(site.fleet, make)
    for name in ("n1", "n2"):
        site[name].run("dd", "of=/root/restored.db", stdin=site["p1"].path("/root/restored.db").read_bytes())
    follow(site.fleet, [*fill, *start], nodes=("n1", "n2"))
    site["n1"].wait_for("systemctl status raftd@n1", "forming the cluster: waiting for n3")
    site["n1"].wait_for("journalctl --boot -u raftd@n1", "Restore without a dead machine")
    assert "surviv" not in site.laptop.attempt("clientctl doctor").stdout


def exceed_the_quota(site):
    site["n3"].shell(
        "echo 'quota-backend-bytes = 8000000' >>/etc/raftd/n3.toml && systemctl restart raftd@n3"
    )
    fill = "head -c 1000000 /dev/zero | tr '\\0' x | clientctl put old/$RANDOM"
    site["n1"].wait_for(fill, "mvcc: database space exceeded")


def lift_the_quota(site):
    site["n3"].shell("sed -i /^quota/d /etc/raftd/n3.toml")


def wait_for_exit(site, name, text):
    site[name].wait_for("journalctl --boot -u raftd@$NODE", text)
    site[name].wait_for("systemctl show --property=ExecMainStatus raftd@$NODE", "=3")


def make_the_data_unusable(site):
    site["n3"].attempt("systemctl stop raftd@n3; chown nobody /var/lib/raftd/n3/*; systemctl start raftd@n3")
    wait_for_exit(site, "n3", "belongs to user id")


def remove_a_member(site):
    site["n1"].shell("clientctl member remove n3")
    wait_for_exit(site, "n3", "deliver --replace")


def return_to_an_old_image(site):
    """The image is from a time when n1 was the only member."""
    site["n1"].shell("clientctl member apply n1=https://10.0.1.11:2380")
    site["n1"].shell("systemctl stop raftd@n1 && cp -a /var/lib/raftd/n1 /root/image")
    site.laptop.shell(DELIVER)
    site.load.wait_for_a_write()
    site["n1"].shell("systemctl stop raftd@n1 && rm -r /var/lib/raftd/n1 && mv /root/image /var/lib/raftd/n1")
    list_only_itself(site["n1"])
    site["n1"].attempt("systemctl start raftd@n1")
    wait_for_exit(site, "n1", "has served apart")


def list_only_itself(node):
    setting = f'initial-cluster = "{node.name}=https://{node.address}:2380"'
    node.shell(f"sed -i '/^initial-cluster =/c {setting}' /etc/raftd/$NODE.toml")


def found_a_second_cluster(site):
    site["n3"].shell(
        "systemctl stop raftd@n3 && rm /var/lib/raftd/n3/* && touch /var/lib/raftd/n3/NEW-CLUSTER"
    )
    list_only_itself(site["n3"])
    site["n3"].shell("systemctl start raftd@n3")
    site["n1"].wait_for("journalctl --boot -u raftd@n1", "belongs to another cluster")


def let_the_certificates_expire(site):
    variables = "$(systemctl show --value --property=Environment raftd-renewal)"
    send = "/opt/raftd/venv/share/raftd/renew-certificates.sh send /etc/raftd/renewal --days 0.0001"
    site["p1"].shell(f'eval "env {variables} {send}"')
    site["n2"].wait_for("systemctl restart raftd@n2; journalctl --boot -u raftd@n2", "it expired at")


def delete_keys(site):
    """A lock that is released later is the newest deletion."""
    site["app"].shell("clientctl del app/greeting && clientctl lock app/job -- true")


def delete_keys_and_compact(site):
    delete_keys(site)
    site.load.wait_for_a_write()
    site.load.wait_for_the_backup(site["p1"], BACKUP)
    site["n1"].shell(f"clientctl compaction {REVISION}")


def stop_the_backup(site):
    site["p1"].shell("systemctl stop raftd-backup")


NO_NODE = ("no node is serving", "on n1, run `systemctl status raftd@n1`")
DELETED = ("Keys were deleted by accident",)
INCIDENTS = {
    "none": Incident(
        nothing, ("", "Calls are failing", "`context deadline exceeded`", "`etcdserver: corrupt cluster`")
    ),
    "majority-down": Incident(
        stop_a_majority,
        ("`etcdserver: no leader`",),
        ("Remedy: start n2, n3;", "on n2, run `sudo systemctl start raftd@n2`"),
    ),
    "majority-lost": Incident(
        lose_a_majority,
        ("`has the cluster's data, but no quorum`",),
        (
            "n2: has no data and is waiting to join",
            'see "no quorum" in the runbook, where the survivor is n1',
        ),
    ),
    "volumes-empty": Incident(empty_all_volumes, (RESTORE,), NO_NODE),
    "machines-lost": Incident(lose_all_machines, (RESTORE,), NO_NODE),
    "restore-interrupted": Incident(interrupt_restores, (RESTORE,), ("has an unfinished restore",)),
    "restore-waits": Incident(
        restore_with_a_dead_machine,
        ("Restore without a dead machine",),
        NO_NODE,
        follow_up=lambda site: site.laptop.shell(DELIVER),
    ),
    "quota": Incident(
        exceed_the_quota,
        ("`mvcc: database space exceeded`",),
        ("n3: has a NOSPACE alarm", '"space exceeded"'),
        tidy_up=lift_the_quota,
    ),
    "data-unusable": Incident(
        make_the_data_unusable, ("`Main process exited`",), ("n3: does not answer", '"Main process exited"')
    ),
    "removed": Incident(remove_a_member, ("`Main process exited`",), ("n3 is not a member",)),
    "old-image": Incident(
        return_to_an_old_image, ("`has served apart from the rest of its cluster`",), ("n1: does not answer",)
    ),
    "second-cluster": Incident(
        found_a_second_cluster, ("`belongs to another cluster`",), ("n3", '"belongs to another cluster"')
    ),
    "expired": Incident(let_the_certificates_expire, ("`certificate has expired`",), ("expired",)),
    "deleted": Incident(delete_keys, DELETED, chosen=slice(1)),
    "deleted-and-compacted": Incident(delete_keys_and_compact, DELETED, chosen=slice(1, None)),
    "stuck-job": Incident(
        partial(hang, HUNG_JOB), ("A job is stuck",), follow_up=until_the_hung_program_ends
    ),
    "stuck-lock": Incident(
        partial(hang, HUNG_LOCK), ("A lock is stuck",), follow_up=until_the_hung_program_ends
    ),
    "proxy-down": Incident(lambda site: site["p1"].shell("systemctl stop proxyd"), ("`Connection refused`",)),
    "backup-stopped": Incident(stop_the_backup, ("The backup is old or unverified",)),
}
