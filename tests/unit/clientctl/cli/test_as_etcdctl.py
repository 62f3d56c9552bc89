"""clientctl accepts etcdctl's variables, flags and formats, and uses its exit statuses when run as
`etcdctl`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from google.protobuf.message import Message

from clientctl import main
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2
from tests.unit.clientctl.command_line import CommandLine


def test_variables_of_etcdctl_count_after_those_of_clientctl(
    clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    clientctl("put", "k", "v")
    monkeypatch.setenv("ETCDCTL_API", "3")
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "http://127.0.1.1:1/")
    assert clientctl("endpoint", "status")[1].startswith(b"http://127.0.1.1:1/, 1, ")
    monkeypatch.setenv("ETCDCTL_WRITE_OUT", "json")
    assert clientctl("get", "k")[1].startswith(b"{")
    monkeypatch.setenv("CLIENTCTL_WRITE_OUT", "table")
    assert clientctl("get", "k")[1].startswith(b"+")
    monkeypatch.setenv("ETCDCTL_HEX", "true")
    assert clientctl("get", "k", "-w=simple") == (0, b"\\x6b\n\\x76\n")
    assert clientctl("get", "k", "-w=simple", "--hex=false") == (0, b"k\nv\n")
    monkeypatch.setenv("ETCDCTL_COMMAND_TIMEOUT", "soon")
    assert clientctl("get", "k")[0] == 2
    assert "'soon' is not a positive duration" in clientctl.stderr


def test_watch_takes_its_key_from_the_variables(
    clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert clientctl("watch")[0] == 2
    monkeypatch.setenv("ETCDCTL_WATCH_KEY", "k")
    assert clientctl("watch", "--prefix", "--from-key")[0] == 2
    assert "are mutually exclusive" in clientctl.stderr


def test_switches_may_have_values(clientctl: CommandLine) -> None:
    for key in ("a", "ab"):
        clientctl("put", key, "v")
    assert clientctl("get", "a", "--prefix=true", "--keys-only=T") == (0, b"a\n\nab\n\n")
    assert clientctl("--hex=1", "get", "a", "--prefix=false") == (0, b"\\x61\n\\x76\n")
    assert clientctl("get", "a", "--prefix=perhaps") == (2, b"")
    assert "--prefix': 'perhaps' is neither true nor false" in clientctl.stderr
    assert clientctl("txn", stdin=b"\nget a --prefix=true --keys-only\n\n\n") == (
        0,
        b"SUCCESS\n\na\n\nab\n\n",
    )
    assert clientctl("put", "--", "k", "--hex=true") == (0, b"OK\n")
    assert clientctl("get", "k", "--print-value-only") == (0, b"--hex=true\n")


def test_keys_are_chosen_by_their_revisions(clientctl: CommandLine) -> None:
    for key in ("a", "b", "c", "a"):  # at the revisions 2 to 5
        clientctl("put", key, "v")
    for flag, keys in (
        ("--min-create-rev=3", b"b\n\nc\n\n"),
        ("--max-create-rev=2", b"a\n\n"),
        ("--min-mod-rev=4", b"a\n\nc\n\n"),
        ("--max-mod-rev=3", b"b\n\n"),
    ):
        assert clientctl("get", "", "--prefix", "--keys-only", flag) == (0, keys)


def test_a_prefix_of_a_command_name_is_enough(clientctl: CommandLine) -> None:
    """etcd's documentation itself has `etcdctl compact`."""
    clientctl("put", "k", "v")
    assert clientctl("compact", "2") == (0, b"compacted revision 2\n")
    assert clientctl("end", "st") == clientctl("endpoint", "status")
    assert clientctl("etcdctl", "mem", "l") == clientctl("member", "list")
    assert clientctl("comp", "2")[0] == 2
    assert clientctl("", "2")[0] == 2


@pytest.mark.parametrize(("typed", "meant"), [("user de", "user delete"), ("mig", "migrate")])
def test_a_hidden_command_makes_no_prefix_ambiguous(clientctl: CommandLine, typed: str, meant: str) -> None:
    assert clientctl(*typed.split(), "--help") == clientctl(*meant.split(), "--help")


def test_flags_without_an_effect_are_taken(clientctl: CommandLine) -> None:
    flags = (
        *("--keepalive-time=2s", "--keepalive-timeout", "6s", "--insecure-discovery", "--discovery-srv="),
        *("--discovery-srv-name", "", "--insecure-transport", "--insecure-skip-tls-verify=true"),
        *("--max-request-bytes=0", "--max-recv-bytes", "9"),
    )
    assert clientctl("put", "k", "v", *flags) == (0, b"OK\n")
    assert clientctl("get", "k", "-d", "example.org") == (2, b"")
    assert "list the servers with --endpoints" in clientctl.stderr


def test_debug_shows_the_settings_without_the_password(clientctl: CommandLine) -> None:
    clientctl("get", "k", "--debug", "--user", "joe:secret", "--password=hidden")
    assert "CLIENTCTL_ENDPOINTS=127.0.0.1:2379\n" in clientctl.stderr
    assert "CLIENTCTL_USER=joe\n" in clientctl.stderr
    assert "secret" not in clientctl.stderr
    assert "hidden" not in clientctl.stderr


HEADER = b'"ClusterID" : 193\n"MemberID" : 1\n"Revision" : %d\n"RaftTerm" : 7\n'


def pair(prefix: bytes) -> bytes:
    fields = (
        'Key" : "k"',
        'CreateRevision" : 2',
        'ModRevision" : 2',
        'Version" : 1',
        r'Value" : "v\n"',
        'Lease" : 0',
    )
    return b"".join(b'"%s%s\n' % (prefix, field.encode()) for field in fields)


def test_fields(clientctl: CommandLine) -> None:
    assert clientctl("put", "k", "v\n", "-w", "fields") == (0, HEADER % 2)
    found = HEADER % 2 + pair(b"") + b'"More" : false\n"Count" : 1\n'
    assert clientctl("get", "k", "-w", "fields") == (0, found)
    assert clientctl("put", "k", "w", "--prev-kv", "-w=fields") == (0, HEADER % 3 + pair(b"Prev"))
    status, out = clientctl("txn", "-w=fields", stdin=b"\nget none\ndel none\n\n\n")
    assert status == 0
    assert out.startswith(HEADER % 3 + b'"Succeeded" : true\n')
    assert out.endswith(b'"Deleted" : 0\n')
    assert (
        b'"Name" : "n1"\n"ClientURL" : "http://127.0.1.1:1"\n' in clientctl("member", "list", "-wfields")[1]
    )
    assert b'"Version" : "3.6.8"\n' in clientctl("endpoint", "status", "-w", "fields")[1]


def test_protobuf_is_the_message(clientctl: CommandLine) -> None:
    clientctl("put", "k", "v")
    for arguments, kind in (
        (["get", "k"], rpc_pb2.RangeResponse),
        (["get", "", "--prefix"], rpc_pb2.RangeResponse),
        (["put", "k", "v", "--prev-kv"], rpc_pb2.PutResponse),
        (["del", "k", "--prev-kv"], rpc_pb2.DeleteRangeResponse),
        (["member", "list"], rpc_pb2.MemberListResponse),
    ):
        status, out = clientctl(*arguments, "-w", "protobuf")
        message: Message = kind.FromString(out)
        assert (status, message.SerializeToString()) == (0, out)
        assert out


def test_ids_of_members_in_hexadecimal(clientctl: CommandLine) -> None:
    reply = json.loads(clientctl("--hex", "member", "list", "-w", "json")[1])
    assert (reply["header"]["cluster_id"], reply["members"][0]["ID"]) == ("c1", "1")


@pytest.mark.parametrize(
    ("line", "status", "error"),
    [
        ("get absent", 0, ""),
        ("get k --rev=99", 1, "Error: etcdserver: mvcc: required revision is a future revision"),
        ("endpoint health --endpoints=127.0.1.2:1", 1, "127.0.1.2:1 is unhealthy: "),
        ("get", 128, "Error: get command needs one argument as key and an optional argument as range_end"),
        ("lease grant", 128, "Error: lease grant command needs TTL argument"),
        ("user list x", 128, "Error: user list command requires no arguments"),
        ("lease revoke zz", 128, "Error: Invalid value for 'LEASE': 'zz' is not a lease ID; "),
        ("lease list -w table", 4, "Error: table not supported as output format"),
        ("get k -w xml", 4, "Error: unsupported output format"),
        ("get k --bogus", 1, "Error: unknown flag: --bogus"),
        ("get k -x", 1, "Error: unknown shorthand flag: 'x' in -x"),
        ("gte k", 1, 'Error: unknown command "gte" for "etcdctl"\n\nDid you mean this?\n\tget\n'),
    ],
)
def test_under_the_name_etcdctl(clientctl: CommandLine, line: str, status: int, error: str) -> None:
    assert clientctl("etcdctl", *line.split())[0] == status
    assert clientctl.stderr.startswith(error)
    assert bool(clientctl.stderr) == bool(error)


def test_a_false_condition_is_no_error_for_etcdctl(clientctl: CommandLine) -> None:
    script = b'version("k") = "9"\n\n\n\n'
    assert clientctl("etcdctl", "txn", stdin=script) == (0, b"FAILURE\n")
    assert clientctl("txn", stdin=script) == (1, b"FAILURE\n")


def test_etcdctl_alone_shows_its_help(clientctl: CommandLine) -> None:
    for line in (["etcdctl"], ["etcdctl", "endpoint"]):
        status, out = clientctl(*line)
        assert (status, out[:14]) == (0, b"Usage: etcdctl")


def test_etcdctl_adds_the_endpoints_of_all_flags(clientctl: CommandLine) -> None:
    flags = ("--endpoints", "127.0.1.1:1", "--endpoints=127.0.0.1:2379")
    assert clientctl("etcdctl", flags[0], flags[1], "endpoint", "status", flags[2])[1].count(b"\n") == 2
    assert clientctl(flags[0], flags[1], "endpoint", "status", flags[2])[1].count(b"\n") == 1


def test_the_word_etcdctl_must_come_first(clientctl: CommandLine) -> None:
    assert clientctl("--hex", "etcdctl", "get", "k", "--prefix") == (2, b"")
    assert "must come before all flags" in clientctl.stderr


def test_the_version_is_that_of_the_api(clientctl: CommandLine) -> None:
    assert clientctl("etcdctl", "version") == (0, b"etcdctl version: 3.5.0\nAPI version: 3.5\n")


def test_a_link_named_etcdctl(tmp_path: Path) -> None:
    link = tmp_path / "etcdctl"
    link.symlink_to(main.__file__)
    done = subprocess.run([sys.executable, link, "version"], capture_output=True, text=True, check=True)
    assert done.stdout.startswith("etcdctl version: ")


def test_the_old_api_is_refused(clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A script for it would else read other data."""
    monkeypatch.setenv("ETCDCTL_API", "2")
    assert clientctl("etcdctl", "get", "k") == (128, b"")
    assert clientctl.stderr == "Error: ETCDCTL_API=2: only API version 3 is supported\n"
    assert clientctl("get", "k", "--prefix") == (0, b"")


@pytest.mark.parametrize(
    "line",
    ["user list", "user add joe:pw", "role get r", "auth enable", "auth status", "get k --user joe:pw"],
)
def test_a_server_without_users_says_so(clientctl: CommandLine, line: str) -> None:
    assert clientctl(*line.split()) == (3, b"")
    assert clientctl.stderr.startswith(
        "Error: the server has no users, roles and permissions (unknown method"
    )


def test_move_leader(clientctl: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    answer, targets = clientctl.node.unary, []

    def unary(method: str, request: object) -> Message:
        if not isinstance(request, rpc_pb2.MoveLeaderRequest):
            return answer(method, request)
        targets.append(request.targetID)
        if request.targetID != 1:
            raise Status(9, "etcdserver: bad leader transferee")
        return rpc_pb2.MoveLeaderResponse()

    monkeypatch.setattr(clientctl.node, "unary", unary)
    assert clientctl("move-leader", "n1") == (0, b"Leadership transferred from 1 (n1) to 1 (n1)\n")
    assert clientctl("move-leader", "ff") == (3, b"")
    assert clientctl.stderr == "Error: etcdserver: bad leader transferee\n"
    assert clientctl("move-leader", "n2") == (2, b"")
    assert "there is no member n2; the members are n1" in clientctl.stderr
    assert targets == [1, 255]


@pytest.mark.parametrize(
    "line",
    [
        *("user add ~:pw", "user get ~", "role add ~", "user grant-role u ~", "downgrade enable ~"),
        *("member add m --peer-urls=~", "get k --user=~:pw", "get ~ --~", "~", "help ~", "lease revoke ~"),
    ],
)
def test_arguments_that_are_not_text_are_named(clientctl: CommandLine, line: str) -> None:
    """Keys and values may be any bytes, but these may not."""
    assert clientctl(*(word.replace("~", "\udcff") for word in line.split())) == (2, b"")
    assert len(clientctl.stderr.splitlines()) == 1


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("gte k", "did you mean get?"),
        ("endpoint stauts", "status?"),
        ("get k --prefx", "mean --prefix?"),
        ("delete k", "mean del?"),
        ("set k v", "mean put?"),
    ],
)
def test_a_wrong_word_gets_the_nearest_right_one(clientctl: CommandLine, line: str, hint: str) -> None:
    assert clientctl(*line.split())[0] == 2
    assert hint in clientctl.stderr
