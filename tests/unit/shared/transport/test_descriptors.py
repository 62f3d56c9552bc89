"""Clients that leak connections cannot use the descriptors that the store and the peers need."""

import resource
import socket

import pytest
from structlog.testing import capture_logs

from raftd.serving.transport import listener as listeners
from raftd.serving.transport.descriptors import Priority, first_reserved, raise_soft_limit
from raftd.shared import budgets as memory

UNLIMITED = resource.RLIM_INFINITY


@pytest.mark.parametrize(("limit", "clients", "operations"), [(300, 225, 262.5), (65536, 65024, 65280)])
def test_peers_and_probes_get_half_of_the_reserve(monkeypatch, limit, clients, operations):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    monkeypatch.setattr(memory, "limit_bytes", lambda: 64 << 30)
    assert (first_reserved(Priority.CLIENTS), first_reserved(Priority.OPERATIONS)) == (clients, operations)


@pytest.mark.parametrize(
    ("limits", "raised"),
    [((1024, 4096), [(4096, 4096)]), ((1024, UNLIMITED), [(2**20, UNLIMITED)]), ((300, 300), [])],
)
def test_the_soft_limit_is_raised_to_the_hard_one(monkeypatch, limits, raised):
    calls = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda _, wanted: calls.append(wanted))
    raise_soft_limit()
    assert calls == raised


def test_the_soft_limit_is_raised_below_a_maximum_that_macos_does_not_report(monkeypatch):
    accepted = []

    def set_limit(_, wanted):
        if wanted[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        accepted.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, UNLIMITED))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    raise_soft_limit()
    assert accepted == [(8192, UNLIMITED)]


async def test_connections_in_the_reserve_are_closed_with_one_warning(monkeypatch):
    bounds = iter([0, 0, float("inf")])
    monkeypatch.setattr(listeners, "first_reserved", lambda _: next(bounds))
    (listener,) = await listeners.listen("127.0.0.1:0")
    address = listener.socket.getsockname()
    with (
        listener.socket,
        socket.create_connection(address, 30) as first,
        socket.create_connection(address, 30) as second,
        socket.create_connection(address, 30) as third,
        capture_logs() as logs,
        (await listener.accept()).socket as accepted,
    ):
        assert accepted.getpeername() == third.getsockname()
        assert first.recv(1) == second.recv(1) == b""
    assert [(it["event"], it["peer"]) for it in logs] == [
        ("connections refused: too many open files", "127.0.0.1")
    ]
