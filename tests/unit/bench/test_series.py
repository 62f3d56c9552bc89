"""The loop over failover trials."""

import trio

from bench.trials.series import run_trials


class Target:
    def __init__(self, name, log):
        self._name, self._log = name, log

    async def until_ready(self):
        self._log.append(f"{self._name} is ready")

    async def trial(self, number):
        return number


async def test_targets_take_turns_after_the_others_have_recovered_until_stopped():
    log, stop = [], trio.Event()

    def on_trial(name, number):
        log.append(f"{name} {number}")
        if number == 2:
            stop.set()

    await run_trials({name: Target(name, log) for name in "ab"}, 5, on_trial, stop=stop)
    assert log == ["b is ready", "a 1", "a is ready", "b 1", "b is ready", "a 2"]
