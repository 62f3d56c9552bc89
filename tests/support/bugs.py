"""Raises an unexpected exception in the tasks and callbacks of running servers, which it finds by itself."""

from collections import defaultdict
from pathlib import Path

import trio

from raftd.shared.tasks import polling
from raftd.shared.tasks.containment import name_of

ROOT = Path(__file__).parents[2]
SOURCES = tuple(str(ROOT / name) for name in ("raftd", "proxyd"))
WRAPPERS = ("supervise", "spawn_detached.<locals>.contained", "Call._run", "serve_connections.<locals>.serve")


class Bug(Exception):
    pass


class Bugs(trio.abc.Instrument):
    """`found` has the name of each task and callback that has run, with what the test was `doing` then. The
    one named `armed` fails wherever it waits or is called next, in all servers at once."""

    def __init__(self, monkeypatch):
        self.found = defaultdict(list)
        self.doing = ""
        self.armed = ""
        self.has_struck = False
        call = polling._call
        monkeypatch.setattr(polling, "_call", lambda function: call(self.faulty(function)))

    def faulty(self, function):
        def failing(*arguments):
            if self._passed(name_of(function)) and not self.has_struck:
                self.has_struck = True
                raise Bug
            return function(*arguments)

        return failing

    def arm(self, name):
        self.armed, self.has_struck = name, False
        for task in list(_tasks_below(trio.lowlevel.current_root_task())):
            self._strike(task)

    def after_task_step(self, task):
        if not self.has_struck:
            self._strike(task)

    def _strike(self, task):
        if task._abort_func is None or not (name := _name_of_waiting(task)) or not self._passed(name):
            return
        task._attempt_abort(_raise_bug)  # as Trio delivers a cancellation; some waits refuse that
        self.has_struck |= task._next_send_fn is not None

    def _passed(self, name):
        if self.doing not in self.found[name]:
            self.found[name].append(self.doing)
        return name == self.armed


def _raise_bug():
    raise Bug


def _tasks_below(task):
    yield task
    for nursery in task.child_nurseries:
        for child in nursery.child_tasks:
            yield from _tasks_below(child)


def _name_of_waiting(task):
    """Return the function that a server's task runs. Return "" for a test's task, and for one that only waits
    for its children or for a restart."""
    codes = [frame.f_code for frame, _ in task.iter_await_frames()]
    if not codes or not codes[0].co_filename.startswith(SOURCES):
        return ""
    if any(code.co_name == "_nested_child_finished" for code in codes):
        return ""
    own = [code for code in codes if code.co_qualname not in WRAPPERS]
    if not own[0].co_filename.startswith(SOURCES):
        return ""
    return f"{Path(own[0].co_filename).relative_to(ROOT)}:{own[0].co_qualname}"
