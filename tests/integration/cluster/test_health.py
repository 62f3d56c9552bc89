"""Health is reported correctly on every port, with authentication on or off."""

import json
import sys

import pytest

from clientctl import Client
from clientctl.connection.link import MAINTENANCE
from clientctl.errors import NotDone
from clientctl.user import AUTH
from raftd.shared import errors
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from tests.support.http import get
from tests.support.nodes.ports import node_and_proxy, until_health
from tests.support.nodes.serving import serving
from tests.support.processes.commands import run
from tests.support.waiting import BOUND_S, until


async def enable_authentication(address):
    async with Client([address], timeout=BOUND_S) as client:
        await client.call_once(AUTH["UserAdd"], auth.AuthUserAddRequest(name="root", password="secret"))
        await client.call_once(AUTH["UserGrantRole"], auth.AuthUserGrantRoleRequest(user="root", role="root"))
        await client.call_once(AUTH["AuthEnable"], auth.AuthEnableRequest())


async def clientctl(address, *arguments):
    return await run(
        sys.executable, "-m", "clientctl", f"--endpoints={address}", f"--timeout={BOUND_S}s", *arguments
    )


@pytest.mark.parametrize("has_users", [False, True])
@pytest.mark.slow
async def test_an_alarm_shows_on_every_port(tmp_path, has_users):
    async with node_and_proxy(tmp_path) as ports:
        if has_users:
            await enable_authentication(ports.node)
        async with Client([ports.node], timeout=BOUND_S, user="root", password="secret") as root:
            alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, alarm=rpc.NOSPACE)
            await root.call_once(MAINTENANCE["Alarm"], alarm)
            for address in ports.all:
                await until_health(address, "ALARM NOSPACE")
                assert (await get(address, "/health?serializable=true")).status == 503
                assert (await get(address, "/health?exclude=NOSPACE")).status == 200
            shown = json.loads((await get(ports.proxy, "/status.json")).text)
            assert shown["alarms"] == [{"member": "the cluster", "alarm": "NOSPACE"}]
            ended = await clientctl(ports.proxy, "--user=root:secret", "endpoint", "health")
            assert (ended.status, "Active Alarm(s): NOSPACE" in ended.stderr) == (3, True)
            await root.alarm_disarm()
        for address in ports.all:
            await until_health(address, "")


@pytest.mark.slow
async def test_a_rolling_restart_needs_no_user(tmp_path):
    async with node_and_proxy(tmp_path) as ports:
        await enable_authentication(ports.node)
        for address, flags in ((ports.node, ["--cluster"]), (ports.proxy, ["--cluster"]), (ports.proxy, [])):
            ended = await clientctl(address, "endpoint", "caught-up", *flags)
            assert (ended.status, " has caught up: " in ended.stdout) == (0, True), ended
        refused = await clientctl(ports.node, "member", "list")
        assert "Authentication is enabled: give --user" in refused.stderr


async def test_a_node_without_a_leader_is_not_healthy_because_it_refuses_the_caller(tmp_path, monkeypatch):
    """A certificate whose common name is no user's is refused before any read."""

    async def refuse(*arguments):
        raise NotDone(*errors.PERMISSION_DENIED_ERROR)

    monkeypatch.setattr(Client, "_call", refuse)
    async with serving(tmp_path, 2) as members:
        survivor, other = members.all
        client = Client([survivor.address], timeout=BOUND_S)
        await client.health(survivor.address)
        await other.stop()
        await until(lambda: survivor.node.soft_state.leader is None)
        with pytest.raises(NotDone, match="no leader"):
            await client.health(survivor.address)
