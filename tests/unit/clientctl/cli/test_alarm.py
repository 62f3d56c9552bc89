"""The command alarm, on servers in memory and beside etcdctl."""

from urllib.request import urlopen

from tests.support.processes.real_etcd import NEEDS_ETCD, Etcd
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.command_line import CommandLine


def test_alarms_are_shown_and_cleared(clientctl: CommandLine) -> None:
    assert clientctl("alarm", "list") == (0, b"")
    clientctl.node.lacks_space = {7, 8}
    both = b"memberID:7 alarm:NOSPACE \nmemberID:8 alarm:NOSPACE \n"
    assert clientctl("alarm", "list") == (0, both)
    as_json = b'{"alarms":[{"memberID":7,"alarm":1},{"memberID":8,"alarm":1}]}\n'
    assert clientctl("alarm", "list", "-w", "json") == (0, as_json)
    assert clientctl("alarm", "disarm") == (0, both)
    assert clientctl("alarm", "disarm") == (0, b"")
    clientctl.node.lacks_space = {0}
    assert clientctl("alarm", "list") == (0, b"alarm:NOSPACE \n")


def test_an_alarm_whose_reason_stays_is_named(clientctl: CommandLine) -> None:
    clientctl.node.lacks_space, clientctl.node.stays_full = {7, 8}, 8
    assert clientctl("alarm", "disarm") == (3, b"memberID:7 alarm:NOSPACE \n")
    assert clientctl.stderr.startswith("memberID:8 alarm:NOSPACE is still raised")


@NEEDS_ETCD
def test_the_same_lines_as_etcdctl(both: tuple[Etcd, Etcd]) -> None:
    for etcd in both:
        body = b'{"action": "ACTIVATE", "memberID": "7", "alarm": "NOSPACE"}'
        with urlopen(f"http://{etcd.endpoint}/v3/maintenance/alarm", body, BOUND_S) as reply:
            assert reply.status == 200
        for arguments in (["alarm", "list"], ["alarm", "list", "-w", "json"], ["alarm", "disarm"]):
            done = etcd(*arguments)
            line = (
                b'{"alarms":[{"memberID":7,"alarm":1}]}'
                if "json" in arguments
                else b"memberID:7 alarm:NOSPACE "
            )
            assert (done.returncode, done.stdout) == (0, line + b"\n")
        assert etcd("alarm", "disarm").stdout == b""
