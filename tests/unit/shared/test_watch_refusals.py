"""Only a permanent refusal cancels a watch: clients do not resume a canceled one."""

import pytest

from raftd.serving.frontend.watch_rules import refuse_watches
from raftd.shared import errors
from raftd.shared.errors import Status
from tests.support.streams import in_memory_pair


@pytest.mark.parametrize("error", [errors.NO_LEADER, errors.TIMEOUT, errors.TOO_MANY_REQUESTS])
async def test_a_token_that_cannot_be_checked_now_ends_the_stream(error):
    client, server = in_memory_pair()
    client.close_sending()
    with pytest.raises(Status) as failure:
        await refuse_watches(server, Status(*error))
    assert (failure.value.code, failure.value.text) == (errors.UNAVAILABLE, error.text)
