"""Ctrl-C is deferred while a connection's state changes, interpreted or compiled."""

import functools

from trio.lowlevel import currently_ki_protected

from raftd.shared.tasks import interrupts
from raftd.shared.tasks.interrupts import uninterrupted


async def test_ctrl_c_waits_for_a_function() -> None:
    def function() -> bool:
        return currently_ki_protected()

    assert not function()
    assert uninterrupted(function)()
    interrupts.declare_server()
    assert uninterrupted(function) is function


async def test_ctrl_c_waits_for_a_function_without_bytecode(monkeypatch) -> None:
    monkeypatch.setattr(interrupts, "_is_server", False)
    function = functools.partial(currently_ki_protected)
    assert not function()
    assert uninterrupted(function)()
