"""The uploader's clock ignores a short step of the system's, and follows a lasting one."""

import pytest
import trio

from clientctl.tools.backup.config import CLOCK_SETTLE_S
from clientctl.tools.backup.uploader.clock import SteadyClock
from raftd.serving.frontend.backup_age import BackupAge


@pytest.mark.parametrize("step_s", [-3600, 90 * 86400])
async def test_a_step_counts_only_once_it_lasts(autojump_clock, step_s):
    offsets_s = [0] * 5 + [step_s] * 3 + [0] * 5 + [step_s] * int(CLOCK_SETTLE_S + 1)
    clock = SteadyClock(lambda: round((10**9 + trio.current_time() + offsets_s.pop(0)) * 1000), print)
    errors_s = []
    while offsets_s:
        await trio.sleep(1)
        errors_s.append(round(clock.now_ms() / 1000 - trio.current_time() - 10**9))
    assert (set(errors_s[:-1]), errors_s[-1]) == ({0}, step_s)


async def test_a_server_believes_the_best_uploader_until_it_retracts(autojump_clock):
    age = BackupAge()
    for ages_s in ((1, 500), (10**9,)):
        for _ in range(5):
            await trio.sleep(5)
            for age_s in ages_s:
                age.record(age_s * 1000)
        assert age.seconds() == ages_s[0]


async def test_a_drift_is_followed_at_once(autojump_clock):
    said = []
    clock = SteadyClock(lambda: round(1001 * trio.current_time()), said.append)
    for _ in range(3):
        await trio.sleep(1000)
        assert (clock.now_ms(), said) == (1001 * trio.current_time(), [])
