"""`top`, `du` and members' names, against a real node."""

import json
import re

import pytest

from clientctl.cli.application import run
from clientctl.cli.output.tables import columns
from raftd.shared.pb import rpc_pb2
from raftd.testing import Cluster

ALARM = rpc_pb2.DESCRIPTOR.services_by_name["Maintenance"].methods_by_name["Alarm"]
ODD = "/odd\x1b[2J\n/"


@pytest.fixture(scope="module")
def node():
    with Cluster() as cluster, cluster.client() as client:
        for key, size in (
            ("/big/a", 50_000),
            ("/big/a", 20_000),
            ("/big/sub/b", 10_000),
            (ODD + "k", 900),
            ("top", 1),
        ):
            client.put(key, bytes(size))
        yield cluster


@pytest.fixture
def ask(node, capfd):
    def ask(*arguments, **options):
        assert run(["--endpoints", node.endpoint, *arguments], **options) == 0
        return capfd.readouterr().out

    return ask


def test_top_shows_names_as_text(ask):
    shown = ask("top", "--sort", "bytes")
    assert "\x1b" not in shown
    assert "/odd\\x1b[2J\\n/" in shown
    assert shown.partition("PREFIX")[2].splitlines()[1].split()[5:7] == ["/big/", "connection"]
    (answer,) = json.loads(ask("top", "-w", "json"))
    assert ODD in [it["prefix"] for it in answer["prefixes"]]
    assert answer["clients"][0]["received_bytes_per_second"] * answer["seconds"] > 70_000


def test_du_lists_the_largest_first(ask):
    assert [line.split(None, 5) for line in ask("du").splitlines()[1:]] == [
        ["2", "30", "kB", "50", "kB", "/big/"],
        ["1", "922", "B", "0", "B", "/odd\\x1b[2J\\n/"],
        ["1", "14", "B", "0", "B", "(in no subfolder)"],
        ["4", "31", "kB", "50", "kB", "(total)"],
    ]
    assert "(2 more folders)" in ask("du", "--limit", "1")
    assert [it["name"] for it in json.loads(ask("du", "/big/", "-w", "json"))] == ["/big/", "/big/sub/"]


def test_members_are_named_except_by_etcdctl(ask, node):
    (status,) = json.loads(ask("endpoint", "status", "-w", "json"))
    name, member = status["Name"], status["Status"]["header"]["member_id"]
    # Sizes and indexes may grow between the two commands.
    named, unnamed = (
        re.sub(r", [\d.]+( \w?B)?(?=,)", ", N", ask("endpoint", "status", as_etcdctl=it))
        for it in (False, True)
    )
    assert named == unnamed.replace("\n", f", {name}\n")
    with node.client() as client:
        request = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=member, alarm="NOSPACE")
        client.call_once(ALARM, request)
    assert ask("alarm", "list", as_etcdctl=True) == f"memberID:{member} alarm:NOSPACE \n"
    assert ask("alarm", "disarm") == f"memberID:{member} alarm:NOSPACE name:{name} \n"


def test_one_long_prefix_does_not_push_the_other_rows_off_the_screen():
    rows = [["1", "/" + "x" * 127, "user alice"], ["22", "/jobs/", "user bob"]]
    heading, long, short = columns(("N", "PREFIX", "MOSTLY BY"), rows, text_from=1).splitlines()
    assert (heading, short) == (" N  PREFIX  MOSTLY BY", "22  /jobs/  user bob")
    assert long.endswith("x" * 127 + "  user alice")
