"""Users, roles and permissions of an etcd: the same commands have the same output as etcdctl's, each on an
etcd of its own."""

import json
from types import SimpleNamespace

import pytest
import trio

from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.link import dial
from raftd.shared import errors
from raftd.shared.discovery.server_check import ExpectedServer, WrongCluster
from tests.support.processes.real_etcd import NEEDS_ETCD, Etcd
from tests.support.processes.tools import STEPS

pytestmark = NEEDS_ETCD


def test_the_same_words_as_etcdctl(both: tuple[Etcd, Etcd]) -> None:
    etcdctl, clientctl = both
    for step in STEPS:
        arguments = [word.strip('"') for word in step.split()]
        theirs = etcdctl(*arguments, stdin=b"changed\n")
        ours = clientctl("etcdctl", *arguments, stdin=b"changed\n")
        assert ours.returncode == theirs.returncode, (step, ours, theirs)
        if "member" not in step and "fields" not in step:
            assert ours.stdout == theirs.stdout, step
        # etcdctl also writes warnings, in JSON.
        errors = [line for line in theirs.stderr.splitlines() if not line.startswith(b"{")]
        assert ours.stderr.splitlines() == errors, step


def test_an_etcd_shows_its_cluster_without_a_user(both: tuple[Etcd, Etcd]) -> None:
    etcd, _ = both
    for step in ("user add root:secret", "user grant-role root root", "auth enable"):
        assert etcd(*step.split()).returncode == 0
    listed = json.loads(etcd("member", "list", "--user", "root:secret", "-w", "json").stdout)
    address, cluster_id = (
        parse_endpoint(listed["members"][0]["clientURLs"][0]),
        listed["header"]["cluster_id"],
    )

    async def refuse(*_: object) -> None:
        raise errors.USER_EMPTY.status()

    async def check() -> None:
        async with dial(address) as link:
            like_newer_releases = SimpleNamespace(unary=refuse, stream=link.stream)
            for channel in (link, like_newer_releases):
                await ExpectedServer(address, cluster_id).check(channel)
                with pytest.raises(WrongCluster):
                    await ExpectedServer(address, cluster_id ^ 1).check(channel)

    trio.run(check)
