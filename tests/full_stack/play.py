"""Plays a script in a forked process, so that patches, open files and killed programs end with it."""

import os
import pickle
import signal
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.full_stack.bounds import ALWAYS, set_bound
from tests.full_stack.cluster import SHAPE, Cluster
from tests.full_stack.ending import end
from tests.full_stack.script import Script
from tests.full_stack.stage import Failed, Stage
from tests.full_stack.story import Problem, Report, Story
from tests.full_stack.system import seams
from tests.full_stack.system.world import World

PROCESSOR_S = 120
"""A history that takes more is in an endless loop."""


def play(script: Script, prepare: Callable[[], object] = tuple, *, with_log: bool = False) -> Report:
    """`prepare` is called first, in the forked process. The caller must have no other threads."""
    with tempfile.TemporaryDirectory(prefix="full-stack-") as name:
        result = Path(name, "report")
        if (child := os.fork()) == 0:
            try:
                signal.setitimer(signal.ITIMER_VIRTUAL, PROCESSOR_S)
                prepare()
                result.write_bytes(pickle.dumps(_play_here(script, Path(name), with_log)))
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        _, status = os.waitpid(child, 0)
        if os.WIFSIGNALED(status):
            problem = Problem("the simulation was ended", signal.strsignal(os.WTERMSIG(status)))
            return Report([*script.heading(), *map(str, script.steps)], problem)
        if not result.exists():
            raise RuntimeError(f"the script of seed {script.seed} could not be played")
        return pickle.loads(result.read_bytes())


def _play_here(script: Script, folder: Path, with_log: bool) -> Report:
    settings = SHAPE | ALWAYS | dict(script.settings)
    world = World(script.seed)
    story = Story(world, script.heading(), with_log=with_log)
    cluster = Cluster(world, story, folder, **{name: settings.pop(name) for name in SHAPE})
    for name, value in settings.items():
        set_bound(name, value)
    seams.install(world, cluster.network, cluster.disks)
    stage = Stage(cluster)
    try:
        with suppress(Failed):
            stage.open()
            for step in script.steps:
                stage.take(step)
            end(stage)
    except Exception as error:
        story.fail("the simulator has crashed", error)
    story.count("histories")
    story.count("simulated seconds", round(world.now))
    story.report.digest = cluster.network.digest
    # Servers log their directories, and this one has a random name.
    story.report.lines = [line.replace(str(folder), ".") for line in story.report.lines]
    return story.report
