"""A pytest plugin that runs the collected tests once to see what they reach, and then for each mutation."""

import gc
import os
import pickle
import resource
import signal
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import FunctionType

import coverage
import pytest
from _pytest.runner import runtestprotocol

HANG_S, HANG_FACTOR = 5, 10
"""A test hangs once it has taken this long, plus this many times as long as without the mutation."""
MEMORY_BYTES = 8 << 30


class Trials:
    """`seconds` bounds the usual time of the tests that one mutation gets."""

    def __init__(self, mutations, seconds):
        self.verdicts = Counter()
        self._mutations, self._seconds = mutations, seconds
        self._functions = {str(it.path.resolve()): [] for it in mutations}
        self._catches = Counter()
        """By file and test."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session):
        assert not session.testsfailed, "some tests cannot be collected"
        self._items = session.items
        gc.unfreeze()
        for found in gc.get_objects():
            if type(found) is FunctionType:
                self._functions.get(found.__code__.co_filename, []).append(found)
        gc.freeze()
        self._took_s, self._reaching = _in_fork(self._fetch_status)
        print(f"{len(self._took_s)} of {len(self._items)} tests pass without a mutation", flush=True)
        for mutation in self._mutations:
            verdict = self._judge(mutation)
            self.verdicts[verdict] += 1
            if verdict != "caught":
                print(f"{verdict}: {mutation}", flush=True)
        return True

    def _fetch_status(self):
        """Return the time of each test that passes, and the tests that reach each line."""
        os.environ["COVERAGE_CORE"] = "ctrace"  # the default of newer Pythons has no contexts
        tracing = coverage.Coverage(data_file=None, config_file=False, include=list(self._functions))
        tracing.set_option("run:disable_warnings", ["no-data-collected", "already-imported"])
        took_s, reaching = {}, defaultdict(set)
        with tracing.collect():
            for test, following in _with_following(range(len(self._items))):
                tracing.switch_context(str(test))
                began = time.monotonic()
                if self._passes(test, following):
                    took_s[test] = time.monotonic() - began
        for file in self._functions:
            for line, contexts in tracing.get_data().contexts_by_lineno(file).items():
                reaching[file, line] = {int(it) for it in contexts if it} & took_s.keys()
        return took_s, reaching

    def _judge(self, mutation):
        file = str(mutation.path.resolve())
        if not (tests := set().union(*(self._reaching[file, line] for line in mutation.lines))):
            return "not reached"
        chosen, left_s = [], self._seconds
        for test in self._most_promising_first(tests, file):
            if left_s > 0:
                chosen.append(test)
                left_s -= self._took_s[test]
        failed = _in_fork(partial(self._first_failure, mutation, chosen))
        if failed is None:
            return "hangs or crashes"
        self._catches.update((file, test) for test in failed)
        if failed:
            return "caught"
        return "survives" if len(chosen) == len(tests) else "out of time"

    def _most_promising_first(self, tests, file):
        """Begin with the tests that are named after the file. Then prefer quick tests, those that have
        caught others, and the first cases of a parametrized test."""
        cases, costs = Counter(), {}
        for test in sorted(tests):
            function = self._items[test].nodeid.partition("[")[0]
            cases[function] += 1
            cost = self._took_s[test] * cases[function] / (1 + self._catches[file, test]) ** 3
            costs[test] = Path(file).stem not in function, cost
        return sorted(costs, key=costs.get)

    def _first_failure(self, mutation, tests):
        """Return the first test that fails, in a list."""
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
        mutation.put_into(self._functions[str(mutation.path.resolve())])
        for test, following in _with_following(tests):
            signal.setitimer(signal.ITIMER_REAL, HANG_S + HANG_FACTOR * self._took_s[test])
            if not self._passes(test, following):
                return [test]
        return []

    def _passes(self, test, following):
        next_item = None if following is None else self._items[following]
        return all(
            report.passed for report in runtestprotocol(self._items[test], log=False, nextitem=next_item)
        )


def _with_following(tests):
    return zip(tests, [*tests[1:], None], strict=True)


def _in_fork(work):
    """Return the result of `work`, or None if its process dies. No process that it has started remains."""
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "result")
        if (child := os.fork()) == 0:
            try:
                os.setpgid(0, 0)
                result.write_bytes(pickle.dumps(work()))
            finally:
                os._exit(0)
        try:
            os.waitpid(child, 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)
        return pickle.loads(result.read_bytes()) if result.exists() else None
