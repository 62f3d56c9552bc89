"""`watch --refresh` runs its command once for each burst, and never ends on a stale result."""

from contextlib import nullcontext

import pytest
import trio

from clientctl.cli.keys import refresh


class Renderer:
    """Stands in for the client with its cache, and for the command. That notes the revision at its start,
    takes `run_s`, and fails while `failures` last."""

    def __init__(self, run_s=0.0, failures=0):
        self.run_s, self.failures = run_s, failures
        self.revision, self.delivered, self.changed = 0, None, trio.lowlevel.ParkingLot()
        self.rendered, self.began = [], []

    def cache_of_range(self, keys):
        return nullcontext(self)

    def changes(self):
        return self

    async def __anext__(self):
        while self.delivered == self.revision:
            await self.changed.park()
        self.delivered = self.revision

    async def run(self, command, variables):
        self.began.append(trio.current_time())
        await trio.sleep(self.run_s)
        if len(self.began) <= self.failures:
            return 1, "exit status 1"
        self.rendered.append(int(variables["ETCD_WATCH_REVISION"]))
        return 0, ""


async def refreshing(renderer, pauses_s):
    """Make a change after each pause, and return the revisions that were rendered."""
    async with trio.open_nursery() as tasks:
        tasks.start_soon(refresh.keep_refreshing, renderer, (b"k", b""), ["render"], renderer)
        for pause_s in pauses_s:
            await trio.sleep(pause_s)
            renderer.revision += 1
            renderer.changed.unpark_all()
        await trio.sleep(3 * refresh.RETRY_MAX_S)
        tasks.cancel_scope.cancel()
    return renderer.rendered


async def test_a_burst_is_one_run(autojump_clock):
    assert await refreshing(Renderer(), [1, *[0.01] * 99]) == [0, 100]


async def test_changes_during_a_run_cause_one_more(autojump_clock):
    assert await refreshing(Renderer(run_s=10), [1, 1, 1]) == [0, 3]


async def test_changes_that_never_pause_do_not_hold_it_up(autojump_clock):
    rendered = await refreshing(Renderer(), [refresh.BURST_S / 100] * 350)
    assert (len(rendered), rendered[-1]) == (5, 350)


async def test_a_failed_run_is_repeated_without_a_change(autojump_clock):
    renderer = Renderer(failures=3)
    assert await refreshing(renderer, []) == [0]
    assert [round(time - renderer.began[0]) for time in renderer.began] == [0, 1, 3, 7]


@pytest.mark.parametrize(
    "flags", [[], ["--", ""], ["--rev=2", "--", "true"], ["-i", "--", "true"], ["-wjson", "--", "true"]]
)
def test_a_flag_without_effect_is_refused(clientctl, flags):
    assert clientctl("watch", "k", "--refresh", *flags) == (2, b"")
    assert "--refresh" in clientctl.stderr
