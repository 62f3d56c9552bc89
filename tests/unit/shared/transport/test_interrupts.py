"""Ctrl-C is deferred while a connection's state changes, interpreted or compiled."""

import functools

from trio.lowlevel import currently_ki_protected

from raftd.shared.tasks.containment import name_of
from raftd.shared.tasks.interrupts import uninterrupted


async def test_ctrl_c_waits_for_a_function() -> None:
    def function() -> bool:
        return currently_ki_protected()

    assert not function()
    assert uninterrupted(function)()


async def test_ctrl_c_waits_for_a_function_without_bytecode() -> None:
    function = functools.partial(currently_ki_protected)
    assert not function()
    assert uninterrupted(function)()
    assert name_of(uninterrupted(function)) == "currently_ki_protected"
