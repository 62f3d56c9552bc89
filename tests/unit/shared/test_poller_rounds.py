"""Work is deferred to the end of a poller's round only while more sockets are about to be read."""

import socket

import trio

from raftd.shared.tasks.polling import Poller
from tests.support.waiting import until


async def test_only_the_last_socket_of_a_round_is_not_busy():
    poller, steps = Poller.get(), []
    pairs = [socket.socketpair() for _ in range(3)]

    def read(receiving):
        receiving.recv(1)
        steps.append(poller.defer_if_busy(lambda: steps.append("deferred")))

    for sending, receiving in pairs:
        poller.watch(receiving, lambda receiving=receiving: read(receiving))
        sending.send(b"x")
    await until(lambda: len(steps) == 5)
    assert steps == [True, True, False, "deferred", "deferred"]
    assert not poller.defer_if_busy(lambda: steps.append("outside a round"))
    await trio.lowlevel.checkpoint()
    assert len(steps) == 5
    for sending, receiving in pairs:
        poller.forget(receiving)
        sending.close()
        receiving.close()
