"""The command defrag, on servers in memory and beside etcdctl."""

from tests.support.processes.real_etcd import NEEDS_ETCD, Etcd
from tests.unit.clientctl.command_line import CommandLine


def test_each_endpoint_is_asked_and_named(clientctl: CommandLine) -> None:
    assert clientctl("defrag") == (0, b"Finished defragmenting etcd member[127.0.0.1:2379]\n")
    assert clientctl("defrag", "--cluster") == (
        0,
        b"Finished defragmenting etcd member[http://127.0.1.1:1]\n",
    )
    assert clientctl.node.defragmented == 2


def test_a_server_that_fails_does_not_hold_up_the_others(clientctl: CommandLine) -> None:
    status, out = clientctl("defrag", "--endpoints", "127.0.1.2:1,127.0.1.1:1")
    assert (status, out) == (3, b"Finished defragmenting etcd member[127.0.1.1:1]\n")
    assert clientctl.stderr.startswith("Failed to defragment etcd member[127.0.1.2:1] (failed to connect")


@NEEDS_ETCD
def test_the_same_line_as_etcdctl(both: tuple[Etcd, Etcd]) -> None:
    for arguments in (["defrag"], ["defrag", "--cluster"]):
        for etcd in both:
            done = etcd(*arguments)
            scheme = "http://" if "--cluster" in arguments else ""
            line = f"Finished defragmenting etcd member[{scheme}{etcd.endpoint}]\n"
            assert (done.returncode, done.stdout.decode()) == (0, line)
