"""The `clientctl` entry point: etcdctl's commands for a raftd cluster, proxyd or etcd.

Exit status: 0 success (also for an empty range, or a delete that matches no key); 1 a single key is missing,
a transaction's condition is false, or a check failed; 2 usage error; 3 not done, or a server is unhealthy; 4
outcome unknown; 5 done, but the output could not be written; 75 --wait has expired; 130 interrupted.
`lock` with a command exits with that command's status.

Invoked as etcdctl (through a symbolic link, or as `clientctl etcdctl …`), it uses etcdctl's exit statuses and
messages.
"""

import atexit
import gc
import os
import sys
lazy import threading
lazy from collections.abc import Sequence
lazy from contextlib import suppress
lazy from typing import NoReturn

lazy from clientctl.cli import application
lazy from clientctl.cli.output.streams import (
    DONE,
    ETCDCTL_ERROR,
    INTERRUPTED,
    NOT_SHOWN,
    UNKNOWN,
    Interrupted,
    NotShown,
    is_interrupt,
    say,
    say_error,
)
lazy from clientctl.cli.settings import ETCDCTL
lazy from clientctl.files.standard_streams import replace_standard_streams
lazy from raftd.shared.crashes import log_stacks_on_crash

_OBJECTS_BEFORE_COLLECTING = 100_000
_LAZY_IMPORTERS = sys.stdlib_module_names | {"clientctl", "raftd", "click", "google", "msgspec"}
"""The packages whose own imports are made lazy: those that a short command loads. Other packages, such as
Trio and boto3, import eagerly, because their authors have tested only that."""


def run(arguments: Sequence[str]) -> int:
    """Run one command, and return its exit status. If the first argument is `etcdctl`, run it as etcdctl."""
    as_etcdctl = bool(arguments) and arguments[0] == ETCDCTL
    if as_etcdctl:
        arguments = _with_one_endpoints_flag(arguments[1:])
    try:
        return application.run(arguments, as_etcdctl=as_etcdctl)
    except Interrupted as interrupted:
        if text := str(interrupted):
            say(text)
        return INTERRUPTED
    except NotShown as problem:
        if not problem.text:
            return DONE
        say_error(f"done, but the answer could not be shown: {problem.text}")
        return ETCDCTL_ERROR if as_etcdctl else NOT_SHOWN
    except BaseException as error:
        if not is_interrupt(error):
            raise
        say("interrupted")
        return INTERRUPTED


def _with_one_endpoints_flag(arguments: Sequence[str]) -> list[str]:
    """Merge repeated `--endpoints` flags into one. etcdctl combines them, whereas clientctl uses the last."""
    endpoints: list[str] = []
    others: list[str] = []
    remaining = iter(arguments)
    for argument in remaining:
        if argument == "--":
            others += [argument, *remaining]
        elif argument.startswith("--endpoints="):
            endpoints.append(argument.partition("=")[2])
        elif argument == "--endpoints" and (value := next(remaining, None)) is not None:
            endpoints.append(value)
        else:
            others.append(argument)
    return [f"--endpoints={','.join(endpoints)}", *others] if endpoints else others


def _import_lazily() -> None:
    """Load a module only when it is first used. Most modules that click and protobuf import are never
    used."""

    def is_lazy(importer: str | None, *_: object) -> bool:
        if "trio" in sys.modules:
            # A command that needs Trio may run for months, and should not have to load modules in the middle
            # of an outage. Remove the filter too, because it would also overrule explicit `lazy import`
            # statements.
            sys.set_lazy_imports("normal")
            sys.set_lazy_imports_filter(None)
        return str(importer).partition(".")[0] in _LAZY_IMPORTERS

    sys.set_lazy_imports_filter(is_lazy)
    sys.set_lazy_imports("all")


def _postpone_first_collection() -> None:
    """Delay the first garbage collection, which would be wasted time: imports create no garbage, and a short
    command ends before it has created much."""
    usual_thresholds = gc.get_threshold()

    def resume(*_: object) -> None:
        gc.set_threshold(*usual_thresholds)
        gc.callbacks.remove(resume)

    gc.set_threshold(_OBJECTS_BEFORE_COLLECTING)
    gc.callbacks.append(resume)


def _cause_of(error: Exception) -> str:
    """Describe an unexpected exception for the user. If it is a bug, also print its traceback."""
    if isinstance(error, MemoryError):
        return "out of memory"
    if isinstance(error, ModuleNotFoundError):
        return f"the module {error.name} is missing, so reinstall raftd"
    sys.excepthook(type(error), error, error.__traceback__)
    return "this is a bug in clientctl"


def _exit(status: int) -> NoReturn:
    """Exit the process. To save time, skip the interpreter's cleanup, unless another thread or an `atexit`
    handler still has to finish."""
    if not atexit._ncallbacks() and threading.active_count() == 1:
        with suppress(OSError):  # if flushing fails, the regular exit below reports the error
            for stream in filter(None, (sys.stdout, sys.stderr)):
                stream.flush()
            os._exit(status)
    gc.freeze()  # Python would otherwise search all modules for garbage as it exits
    sys.exit(status)


def main() -> None:
    """Run the command line of this process, and exit with its status."""
    _postpone_first_collection()
    _import_lazily()
    log_stacks_on_crash()
    replace_standard_streams()
    name = os.path.basename(sys.argv[0])
    arguments = [ETCDCTL, *sys.argv[1:]] if name in (ETCDCTL, "etcdutl") else sys.argv[1:]
    try:
        status = run(arguments)
    except Exception as error:  # Python would exit with 1, which scripts read as "no such key"
        say_error(f"{_cause_of(error)}; the outcome is unknown")
        status = ETCDCTL_ERROR if arguments[:1] == [ETCDCTL] else UNKNOWN
    _exit(status)


if __name__ == "__main__":
    main()
