"""Machines that were set up by hand from the folders of an earlier release come under a description."""

from tests.e2e.machines import ON_MACHINES

pytestmark = ON_MACHINES

DIRECTORY = "--dir /etc/raftd/certs"


def test_the_shared_operators_key_is_replaced(fleet, images):
    present, earlier = images.present(), images.earlier()
    admin, node = (fleet.create(*it, present, earlier) for it in (("admin", "10.0.1.5"), ("n1", "10.0.1.11")))
    admin.boot()
    node.boot()
    admin.create_ssh_key()
    node.authorize(admin)
    admin.shell(earlier.installer)
    admin.shell(f"clientctl setup {DIRECTORY} --node n1=10.0.1.11 --backup /var/lib/raftd-backup")
    admin.shell("scp -r /etc/raftd/certs/n1 root@10.0.1.11:/root/")
    node.shell(f"{earlier.installer} /root/n1")
    node.shell("clientctl --timeout 60s user add root --no-password && clientctl user grant-role root root")
    node.shell("clientctl auth enable")
    shared = "clientctl --cert /root/n1/operator/client.crt --key /root/n1/operator/client.key member list"
    node.shell(shared)

    node.shell(f"systemctl stop raftd@n1 && {present.installer} && systemctl start raftd@n1")
    node.shell("systemctl try-restart raftd-backup")
    before = node.shown("raftd@n1", "InvocationID")
    admin.shell(present.installer)
    admin.shell(f"clientctl setup {DIRECTORY} && clientctl deliver {DIRECTORY}")
    node.wait_for(shared, "revoked")
    assert node.shell("clientctl put key value") == "OK\n"
    assert node.shown("raftd@n1", "InvocationID") == before
    admin.shell("systemctl start raftd-renewal")

    # A folder can still be installed by hand.
    node.shell("systemctl stop raftd@n1 && rm -r /root/n1 /etc/raftd/n1.toml")
    admin.shell("scp -r /etc/raftd/certs/n1 root@10.0.1.11:/root/")
    assert "started raftd@n1" in node.shell("/opt/raftd/venv/share/raftd/configure.sh /root/n1")
    restore = "rm -f /root/db; clientctl backup restore /var/lib/raftd-backup /root/db"
    node.wait_for(restore, "has revision 2 ")
