"""Calls that require a leader are held or refused in one place, at nodes and at proxies."""

from functools import partial

import pytest

from proxyd.cluster.leader_table import LeaderTable
from raftd.node.node import Node
from raftd.serving.frontend import leader_gate
from raftd.serving.frontend.leader_gate import LeaderGate
from raftd.shared import errors
from raftd.shared.outcomes import Outcome
from raftd.shared.transport.client.channel import connect
from tests.support.nodes.every_call import CALLS, made
from tests.support.nodes.via import a_server

pytestmark = pytest.mark.parametrize("via", ["node", "proxy"])
ETCD_CALLS = [name for name in CALLS if name not in ("session", "leader table", "counters", "report")]


class RequiringLeader:
    def __init__(self, channel):
        self.unary = partial(channel.unary, metadata={"hasleader": "true"})
        self.stream = partial(channel.stream, metadata={"hasleader": "true"})


def hide_leader(patch, via):
    patch.setattr(Node if via == "node" else LeaderTable, "has_leader", False)


async def test_no_call_is_refused_behind_the_gate(tmp_path, monkeypatch, via):
    """As if the leader were lost in the turn in which each call has passed."""
    monkeypatch.setattr(LeaderGate, "guarded", lambda gate, method, start: start)
    async with a_server(tmp_path, via) as (address, _), connect(address) as channel:
        assert await made(CALLS["put"], channel) is None
        hide_leader(monkeypatch, via)
        for name in ETCD_CALLS:
            assert await made(CALLS[name], RequiringLeader(channel)) is None, name


async def test_every_call_is_refused_if_no_successor_appears(tmp_path, monkeypatch, via):
    monkeypatch.setattr(leader_gate, "ATTEMPT_S", 0.0)
    async with a_server(tmp_path, via) as (address, _), connect(address) as channel:
        hide_leader(monkeypatch, via)
        for name in ETCD_CALLS:
            refusal = await made(CALLS[name], RequiringLeader(channel))
            assert (refusal.text, refusal.known_outcome) == (errors.NO_LEADER.text, Outcome.NOT_DONE), name
