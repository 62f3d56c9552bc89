"""`bench` works on a cluster with authentication on."""

import json

import pytest
import trio

from bench.clusters.readiness import until_leader_known
from raftd.shared.pb import auth_pb2
from tests.support.nodes.users import with_users
from tests.support.waiting import BOUND_S
from tests.unit.bench.commands import bench

SHORT = ("--warmup", "0", "--timeout", str(BOUND_S))


async def test_readiness_needs_no_user(tmp_path):
    async with with_users(tmp_path, "node") as (_, channel, _):
        with trio.fail_after(BOUND_S):
            await until_leader_known(channel.members.all[0].configuration.client_urls[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        *(
            f"mixed --total 5 --key-space 5 --protocol {protocol}"
            for protocol in ("session", "etcd", "grpcio")
        ),
        "watch --seconds 0.2",
    ],
)
async def test_a_load_signs_in_and_keeps_the_password_out_of_its_results(tmp_path, command):
    async with with_users(tmp_path, "node") as (call, channel, _):
        permission = auth_pb2.Permission(permType="READWRITE", key=b"bench/", range_end=b"bench0")
        await call("root", auth_pb2.AuthRoleGrantPermissionRequest(name="a", perm=permission))
        url = channel.members.all[0].configuration.client_urls[0]
        arguments = (*command.split(), *SHORT, "--endpoints", url, "--json", "-")
        status, _, complaint = await bench(*arguments)
        assert status == 1
        assert "specify --user" in complaint
        status, output, complaint = await bench(*arguments, "--user", "ann:of ann")
    assert status == 0, complaint
    assert "of ann" not in output
    assert json.loads(output)["errors"] == {}
