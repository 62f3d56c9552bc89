"""Workers for the tests of the queue."""

from contextlib import suppress

from clientctl.errors import WaitTimeout
from tests.unit.clientctl.three_clients import block


async def fail(queue):
    with suppress(ZeroDivisionError):
        async with block(queue.take(timeout=0)):
            raise ZeroDivisionError


async def drain(queue):
    """Finish all free jobs, and return the value and the attempts of each."""
    taken = []
    with suppress(WaitTimeout):
        while True:
            async with block(queue.take(timeout=0)) as job:
                taken.append((job.value, job.attempts))
    return taken


def fail_for_good(client, name):
    """Use up the attempts of the next job, with a blocking client."""

    def handle(job):
        queue.stop()
        raise LookupError("no such \x1b[2Juser")

    queue = client.queue(name)
    queue.work(handle, max_attempts=1)
