"""Generates the reference page of the Python API from each module's `__all__`.

The members of those classes are public unless their name begins with an underscore, or their docstring says
`:meta private:`.
"""

import enum
import importlib
import inspect
import re
import textwrap
import types
import typing

from docs.generators.markup import table, text

MODULES = (
    "clientctl.sync",
    "clientctl.cache",
    "clientctl.job_queue",
    "clientctl.schedule",
    "clientctl.requests",
    "clientctl.errors",
    "clientctl.user",
    "clientctl.tls",
    "clientctl.history",
    "clientctl.undelete",
    "clientctl.folders",
    "clientctl.mirror",
    "raftd.testing",
)
ON_TRIO = {
    "Client": "clientctl.client",
    "Watch": "clientctl.watch",
    "Lease": "clientctl.leases",
    "Mutex": "clientctl.lock",
    "Lock": "clientctl.lock",
    "Semaphore": "clientctl.semaphore",
    "Queue": "clientctl.job_queue",
    "Job": "clientctl.job_queue",
    "Election": "clientctl.election",
    "Leadership": "clientctl.election",
    "Cache": "clientctl.cache",
    "Registration": "clientctl.registration",
}
"""The classes that each of the three clients has, with the module of Trio's. Only the blocking ones are
described."""
NOT_CONSTRUCTED = {*ON_TRIO, "Snapshot", "Member", "JobInfo", "QueueStatus"} - {"Client"}
"""Programs get these from a method, so their constructors are not public."""
WITH_INTRODUCTION = (
    "clientctl.requests",
    "clientctl.history",
    "clientctl.undelete",
    "clientctl.folders",
    "clientctl.mirror",
)
SIMILAR_CLASSES = {"Semaphore": "Mutex"}
"""The members that these classes have in common with the named one are described only there."""
SIGNATURE_WIDTH = 80


def is_alias(thing):
    return typing.get_origin(thing) is not None


def described(module_name):
    """Return what the section of a module describes: classes after their bases, and the main one first."""
    module = importlib.import_module(module_name)
    things = {name: getattr(module, name) for name in module.__all__ if ON_TRIO.get(name) != module_name}
    if module_name == "clientctl.sync":
        return dict(sorted(things.items(), key=lambda it: list(ON_TRIO).index(it[0])))
    if module_name == "clientctl.errors":
        return dict(sorted(things.items(), key=lambda it: len(it[1].__mro__)))
    return dict(sorted(things.items(), key=lambda it: (not inspect.isfunction(it[1]), is_alias(it[1]))))


def members(kind):
    """Return the public methods and properties of a class with their docstrings, in the source's order."""
    ours = [it for it in kind.__mro__ if it.__module__.startswith(("clientctl", "raftd"))]
    found = {}
    for name in () if issubclass(kind, BaseException) else (name for it in ours for name in vars(it)):
        member = getattr(kind, name, None)
        if not name.startswith("_") and (inspect.isroutine(member) or isinstance(member, property)):
            # An override without a docstring has that of the method which it overrides.
            docstrings = (getattr(it, name).__doc__ for it in ours if name in vars(it))
            found[name] = member, next(filter(None, docstrings), "")
    return {name: it for name, it in found.items() if ":meta private:" not in it[1]}


def code(source):
    # Unlike a block of `python`, this one is not run by the tests.
    return f"```python3\n{source}\n```"


def signature(name, function):
    if inspect.isclass(function) and issubclass(function, enum.Enum):  # its signature varies with Python
        return code("\n".join(f"{name}.{member.name}" for member in function))
    return code(call_text(name, function))


def call_text(name, function):
    """Annotations are left out, because each version of Python prints them differently."""
    found = inspect.signature(function)
    parameters = [it.replace(annotation=it.empty) for it in found.parameters.values() if it.name != "self"]
    call = f"{name}{found.replace(parameters=parameters, return_annotation=found.empty)}"
    call = re.sub(r"=<function [^,)]+", "=…", call).replace("'", '"')  # ruff formats these blocks too
    prefix = "await " if inspect.iscoroutinefunction(function) else ""
    return textwrap.fill(prefix + call, SIGNATURE_WIDTH, subsequent_indent="    ")


def with_values(docstring, module):
    """Replace the names of the module's limits, which are not public, by their values."""

    def value(found):
        limit = getattr(module, found[1], None)
        return f"{limit:,}" if isinstance(limit, int) else found[0]

    return re.sub(r"`([A-Z]+_[A-Z_]+)`", value, docstring)


def sections(name, thing):
    yield f"### {name}"
    is_class = inspect.isclass(thing)
    if is_class and issubclass(thing, BaseException):
        yield f"A kind of {' and of '.join(f'`{it.__name__}`' for it in thing.__bases__)}."
    elif name not in NOT_CONSTRUCTED:
        yield signature(name, thing)
    yield text(with_values(thing.__doc__, inspect.getmodule(thing)))
    own = members(thing) if is_class else {}
    if similar := SIMILAR_CLASSES.get(name):
        theirs = members(getattr(inspect.getmodule(thing), similar))
        shared = [it for it in own if own[it] == theirs.get(it)]
        yield f"These members are as in `{similar}`: {', '.join(f'`{it}`' for it in shared)}."
        own = {it: own[it] for it in own if it not in shared}
    executing = {it: own.pop(it)[0] for it in list(own) if it.startswith("execute_")}
    for member_name, (member, docstring) in own.items():
        is_method = not isinstance(member, property)
        yield f"#### {name}.{member_name}{'()' if is_method else ''}"
        if is_method and inspect.signature(member).parameters.keys() - {"self"}:
            yield signature(member_name, member)
        yield text(docstring)
    if executing:
        yield f"#### {name}.execute_…()"
        yield code("\n".join(call_text(*it) for it in executing.items()))
        yield "Like `put`, `get`, `get_pages`, `delete` and `txn`, but these take a request message."


def alias_row(name, alias):
    is_union = isinstance(alias, types.UnionType)
    shown = [it.__name__ if is_union else f'"{it}"' for it in typing.get_args(alias)]
    return [f"`{name}`", ", ".join(f"`{it}`" for it in shown)]


def introduction(module_name):
    return text(importlib.import_module(module_name).__doc__.split("\n\n")[0])


def python_page():
    yield "# Python API"
    yield (
        "This page is the public API: the names in each module's `__all__`. Other names are internal, even\n"
        "without an underscore. Start with the [guide](../guides/python.md)."
    )
    yield (
        "The blocking client is described below. The clients for asyncio and Trio have the same classes,\n"
        "with coroutines and `async with`. Replies are etcd's protobuf messages, from\n"
        "`proto.rpc_pb2` and `proto.kv_pb2`."
    )
    yield table(
        ["client", "classes"],
        [
            ["blocking", "in `clientctl.sync`"],
            ["asyncio", "in `clientctl.aio`"],
            ["Trio", ", ".join(f"`{module}.{name}`" for name, module in ON_TRIO.items())],
        ],
    )
    yield (
        "`clientctl.Client` is short for `clientctl.client.Client`. The modules in `proto` and the\n"
        "[pytest fixtures](../guides/python.md#test-with-real-servers) are public too."
    )
    for module_name in MODULES:
        yield f"## {module_name}"
        if module_name in WITH_INTRODUCTION:
            yield introduction(module_name)
        things = described(module_name)
        if aliases := [alias_row(name, it) for name, it in things.items() if is_alias(it)]:
            yield table(["type", "one of"], aliases)
        for name, thing in things.items():
            yield from () if is_alias(thing) else sections(name, thing)
    etcd3 = importlib.import_module("clientctl.etcd3")
    yield "## clientctl.etcd3"
    yield text(etcd3.__doc__)
    yield f"These names work as in python-etcd3: {', '.join(f'`{it}`' for it in etcd3.__all__)}."
