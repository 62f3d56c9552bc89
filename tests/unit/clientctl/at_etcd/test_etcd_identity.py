"""The check of an advertised address, at an etcd that has users."""

import json
from types import SimpleNamespace

import pytest
import trio

from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.link import dial
from raftd.shared import errors
from raftd.shared.discovery.server_check import ExpectedServer, WrongCluster
from tests.support.processes.real_etcd import NEEDS_ETCD, Etcd

pytestmark = NEEDS_ETCD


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
