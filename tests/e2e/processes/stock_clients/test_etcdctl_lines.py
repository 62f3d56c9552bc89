"""The same lines, typed to stock etcdctl and to clientctl under its name, have the same output and exit
status.

"k/" stands for a prefix of each program's own. What differs between any two calls (revisions, leases, times)
is left out of the comparison."""

import os
import re
import shlex
import sys
from collections.abc import Callable, Mapping
from typing import Any

import pytest
import trio

from tests.support.processes.cluster import LocalCluster
from tests.support.processes.real_etcd import Clientctl, Etcd

pytestmark = [pytest.mark.processes, pytest.mark.needs("etcdctl")]

TXN = b'value("k/a") = "1"\n\nput k/a 2\nget k/a\n\nget k/b --keys-only\n\n'

SAME = [
    *("put k/a 1", "put k/a 1 --prev-kv", "put k/b", "get k/a", "get k/b", "get k/absent", "get k/a k/c"),
    *("get", "get k/ --prefix --keys-only", "get k/ --prefix=true --limit 1"),
    *("get k/a --print-value-only=true", "get k/ --prefix --order=DESCEND --sort-by=VALUE"),
    *("get k/ --prefix --consistency=s", "--hex get k/a", "get k/a -w json", "get k/a -w=json"),
    *("get k/a --write-out fields", "member list -w protobuf", "get k/a --rev=999999", "get k/a --rev 1"),
    *("get k/a k/b --prefix", "get k/a --order=x", "get k/a -w xml", "put k/a --ignore-value"),
    *("put k/absent --ignore-value", "put k/a x --ignore-lease", "put k/a x --lease=123", "txn", "txn"),
    *("txn -w json", "txn -w fields", "txn -w table", "txn -i", "del k/absent", "del k/a --prev-kv"),
    *("del k/b -w json", "del k/ --prefix -w fields", "del", "lease grant 100", "lease grant 100 -w json"),
    *("lease grant 100 -w fields", "lease grant", "lease grant x", "lease revoke 1", "lease revoke zz"),
    *("lease timetolive 1", "lease timetolive 1 -w json", "lease list -w table", "lease keep-alive 1"),
    *("lease timetolive 1 -w fields", "member list", "member list -w json", "member list -w table"),
    *("member list -w fields", "member remove 1", "member promote 1", "member remove", "member update 1"),
    *("member add", "endpoint status", "endpoint status -w table", "endpoint status -w fields"),
    *("endpoint status --cluster", "endpoint hashkv", "endpoint hashkv -w json"),
    *("endpoint hashkv --cluster", "endpoint health -w json", "alarm list", "alarm disarm"),
    *("alarm list -w json", "defrag", "compaction", "compaction 999999", "move-leader 1", "move-leader"),
    *("lock k/lock echo held", "lock k/lock false", "lock", "elect", "elect k/e", "user list x"),
    *("user add", "role get", "role grant-permission r", "snapshot save", "snapshot status", "gte k"),
    *("get k --bogus", "get k -x", "watch", "watch -i", "watch k/ --prefix --rev=1", "put k/a 1 --lease="),
    *("get k/a --cacert=", "get k/a --cert=", "get k/a --key= --cert=x", "lock k/lock --ttl=x"),
    *("snapshot save /absent/file", "put k/a 1 --lease=zz"),
]
"""Each line is typed to both programs. The standard input of txn is `TXN`, that of put a value."""

STATUS_ONLY = {
    "get k/a k/b --prefix": "clientctl words it otherwise",
    "get k/a --order=x": "clientctl says what is right",
    "lease grant x": "etcdctl quotes Go",
    "lease revoke zz": "etcdctl quotes Go",
    "member update 1": "clientctl names the flag",
    "member add": "clientctl names the argument",
    "elect k/e": "clientctl words it otherwise",
    "watch": "clientctl words it otherwise",
    "watch k/ --prefix --rev=1": "clientctl names the oldest revision",
    "put k/a 1 --lease=": "etcdctl quotes Go",
    "put k/a 1 --lease=zz": "etcdctl quotes Go",
    "get k/a --cacert=": "clientctl words it otherwise",
    "get k/a --cert=": "clientctl words it otherwise",
    "get k/a --key= --cert=x": "clientctl words it otherwise",
    "lock k/lock --ttl=x": "etcdctl quotes Go",
    "snapshot save /absent/file": "etcdctl quotes Go",
}
"""Lines whose error texts differ, and why. docs/reference/etcd-api.md has the list for users."""

_CHANGING: Mapping[str, str] = {
    r',"hash_revision":\d+': "",  # younger than this etcdctl
    r'"?((?:mod_|create_)?revision|raft\w*Index|ID|dbSize\w*|took|hash)":"?[\w.µ]+"?': r"\1",
    r'("\w*Revision"|"ID"|"DBSize"|"RaftIndex"|"RaftAppliedIndex") : \d+': r"\1",
    r"\b[0-9a-f]{16}(?= granted)": "LEASE",
    r"(?<=:\d{5}, )\d{6,}$": "HASH",
    r"took = [\w.µ]+": "took",
    r", [\d.]+ [kM]?B, (true|false), (true|false), (\d+), \d+, \d+,": r", \1, \2, \3,",
    r"\| +[\d.]+ [kM]?B \| +(true|false) \| +(true|false) \| +(\d+) \| +\d+ \| +\d+ ": r"| \1 \2 \3 ",
}
"""Patterns of what differs between any two calls."""


@pytest.fixture(scope="module")
def programs(cluster: LocalCluster) -> tuple[Etcd, Etcd]:
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("CLIENTCTL_", "ETCD"))
    }
    # clientctl goes to the leader by itself, whose id then stands in the answers.
    endpoint = cluster.address(trio.run(cluster.leader))
    variables = {**environment, "ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": endpoint}
    stock = Etcd(endpoint, ["etcdctl"], variables)
    return stock, Clientctl(endpoint, [sys.executable, "-m", "clientctl.main"], variables)


def typed(program: Callable[..., Any], line: str, *name: str) -> tuple[int, str, str]:
    """Type a line to a program. Returns its exit status, its output and the first line of its error."""
    stdin = TXN if line.startswith("txn") else b"a value" if line.startswith("put k/b") else b""
    done = program(*name, *shlex.split(line), stdin=stdin)
    errors = [text for text in done.stderr.decode().splitlines() if text and not text.startswith("{")]
    output = done.stdout.decode("utf-8", "backslashreplace")
    for pattern, replacement in _CHANGING.items():
        output = re.sub(pattern, replacement, output, flags=re.MULTILINE)
    if line in STATUS_ONLY or output.startswith("NAME:"):  # etcdctl adds its help to some errors
        output = ""
    return done.returncode, output, "" if line in STATUS_ONLY or not errors else errors[0]


def test_each_line_does_the_same(programs: tuple[Etcd, Etcd]) -> None:
    stock, ours = programs
    for value in "12":
        stock("put", "other", value)
    stock("compaction", "2")
    theirs = [typed(stock, line) for line in SAME]
    stock("del", "k/", "--prefix")
    mine = [typed(ours, line, "etcdctl") for line in SAME]
    different = [
        f"{line}\n  etcdctl:   {one}\n  clientctl: {other}"
        for line, one, other in zip(SAME, theirs, mine, strict=True)
        if one != other
    ]
    assert not different, "\n".join(different)
