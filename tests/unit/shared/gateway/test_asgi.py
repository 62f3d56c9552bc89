"""What an ASGI application raises ends its request, not the server."""

from types import SimpleNamespace

import pytest
import trio

from raftd.serving.transport import asgi
from raftd.shared.errors import UNAVAILABLE, Status


@pytest.mark.parametrize("error", [Status(UNAVAILABLE, "the server is stopping"), ZeroDivisionError()])
async def test_an_error_at_the_moment_of_cancellation_stays_in_its_request(error):
    async def application(scope, receive, send):
        connection.cancel()
        try:
            await trio.lowlevel.checkpoint()
        except trio.Cancelled as cancelled:
            raise BaseExceptionGroup("as from a nursery", [error, cancelled]) from None

    with trio.CancelScope() as connection:
        await asgi.answer(application, asgi.scope_of("1.1", "POST", "/", []), SimpleNamespace(receive=None))
    assert connection.cancelled_caught
