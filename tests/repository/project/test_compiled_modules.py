"""Rules that make the modules that a release compiles behave the same when compiled."""

import ast
import importlib
import inspect
import pkgutil
import re
import sys
import threading
import typing
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from clientctl.requests import put_request, range_request
from deploy.release import hot_modules
from raftd.shared.transport.client.channel import connect
from tests.support.methods import KV
from tests.support.nodes.serving import proxy_of, serving
from tests.support.waiting import BOUND_S

ROOT = Path(__file__).parents[3]
CALLS = 20
CONSUMERS = {"all", "any", "dict", "frozenset", "list", "max", "min", "next", "set", "sorted", "sum", "tuple"}
"""They read all of what they are given, or are compiled as a loop."""
METHODS = {"extend", "join", "union", "update"}


def compiled_modules():
    return [ROOT / name for name in hot_modules.hot_modules()]


@pytest.mark.slow
async def test_every_module_on_the_hot_path_is_compiled(tmp_path):
    """Profiles real calls, so a new file or folder cannot stay interpreted unnoticed."""
    calls = Counter()
    is_counting = False

    def count(frame, event, _):
        if is_counting and event == "call":
            calls[frame.f_code.co_filename] += 1

    threading.setprofile(count)
    sys.setprofile(count)
    try:
        async with serving(tmp_path, 3) as members, proxy_of(members) as proxy:
            async with connect(proxy) as to_proxy:
                await to_proxy.unary(KV["Put"], put_request("k", "v"), timeout=BOUND_S, wait_for_ready=True)
                is_counting = True
                for channel in (to_proxy, *(member.channel for member in members.all)) * CALLS:
                    await channel.unary(KV["Put"], put_request("k", "v"), timeout=BOUND_S)
                    await channel.unary(KV["Range"], range_request("k"), timeout=BOUND_S)
                is_counting = False
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    hot = {
        Path(file)
        for file, number in calls.items()
        if number >= 4 * CALLS and file.startswith((f"{ROOT}/raftd/", f"{ROOT}/proxyd/"))
    }
    assert len(hot) > 50
    exempt = hot_modules.modules_in(
        [*hot_modules.INTERPRETED, *hot_modules.COLD, "raftd/testing"]
    )  # its clock
    assert hot - {*compiled_modules(), *exempt} == set()


def lazy_expressions(tree):
    """Yield the generator expressions that are not consumed immediately."""
    read_at_once = set()
    nodes = list(ast.walk(tree))
    for node in nodes:
        if isinstance(node, ast.Call):
            function = node.func
            is_consumer = isinstance(function, ast.Name) and function.id in CONSUMERS
            is_method = isinstance(function, ast.Attribute) and function.attr in METHODS
            if is_consumer or is_method:
                read_at_once |= {id(argument) for argument in node.args}
        elif (
            isinstance(node, ast.Starred)
            or (isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Tuple))
            or isinstance(node, ast.AugAssign)
        ):
            read_at_once.add(id(node.value))
    for node in nodes:
        if isinstance(node, ast.GeneratorExp) and id(node) not in read_at_once:
            yield node.lineno


@pytest.mark.slow
def test_generator_expressions_are_read_at_once():
    """The compiler turns them into lists, so code that expects an iterator would restart it, and a table
    would be read in full. Generator functions are not affected."""
    modules = list(compiled_modules())
    assert len(modules) > 150
    found = [(path.name, line) for path in modules for line in lazy_expressions(ast.parse(path.read_text()))]
    assert not found


@pytest.mark.slow
def test_no_constant_is_a_tuple_of_floats():
    """Compiled code takes such a `Final` for unset, and raises NameError."""
    found = [
        (path.name, node.lineno)
        for path in compiled_modules()
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.AnnAssign) and isinstance(node.value, ast.Tuple)
        if {type(getattr(part, "value", None)) for part in node.value.elts} == {float}
    ]
    assert not found


def compiled_names():
    return {".".join(path.relative_to(ROOT).with_suffix("").parts) for path in compiled_modules()}


def compiled_classes(base=object):
    classes = [
        thing
        for name in compiled_names()
        for thing in vars(importlib.import_module(name)).values()
        if inspect.isclass(thing) and issubclass(thing, base) and thing.__module__ == name
    ]
    assert len(classes) > 10
    return classes


@pytest.mark.slow
def test_no_interpreted_class_inherits_from_a_compiled_one():
    """Creating such an object raises TypeError. Exceptions and protocols are exempt."""
    compiled = compiled_names()
    for program in ("raftd", "proxyd", "clientctl", "bench"):
        for module in pkgutil.walk_packages([str(ROOT / program)], f"{program}."):
            if not module.name.endswith("__main__"):
                with suppress(ModuleNotFoundError):  # an optional dependency
                    importlib.import_module(module.name)
    found = [
        f"{child.__module__}.{child.__name__}"
        for parent in compiled_classes()
        if not (issubclass(parent, BaseException) or typing.is_protocol(parent))
        for child in type.__subclasses__(parent)
        if child.__module__ not in compiled and not child.__module__.startswith("tests.")
    ]
    assert not found


def test_no_compiled_exception_inherits_from_an_interpreted_one():
    """The compiler puts its `__dict__` where the base has its weak references, so the garbage collector
    crashes the process once such an exception is part of a cycle."""
    allowed = {*compiled_names(), "builtins"}
    exceptions = compiled_classes(BaseException)
    assert not [it for it in exceptions if {base.__module__ for base in it.__bases__} - allowed]


def test_no_compiled_class_has_what_the_compiler_drops():
    """That is an exception's class attributes, and the slot for weak references."""
    assert not [
        (kind, name)
        for kind in compiled_classes(BaseException)
        for name, value in vars(kind).items()
        if not name.startswith("__") and not hasattr(value, "__get__")
    ]
    assert not [kind for kind in compiled_classes() if "__weakref__" in getattr(kind, "__slots__", ())]


def functions_where(holds):
    """Return the compiled functions with a statement for which `holds` is true, except context managers."""
    return {
        f"{path.stem}.{function.name}"
        for path in compiled_modules()
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        and not any("contextmanager" in ast.unparse(it) for it in function.decorator_list)
        and any(map(holds, ast.walk(function)))
    }


def has(statements, kinds):
    return any(isinstance(node, kinds) for statement in statements for node in ast.walk(statement))


@pytest.mark.slow
def test_no_new_generator_relies_on_its_clean_up():
    """A compiled generator that is dropped runs no `finally` and no `__exit__`. These hold only LMDB's
    cursors, which close when they are freed."""

    def yields_before_clean_up(node):
        cleans_up = isinstance(node, ast.With) or (isinstance(node, ast.Try) and node.finalbody)
        return cleans_up and has(node.body, ast.Yield | ast.YieldFrom)

    assert functions_where(yields_before_clean_up) == {
        "transaction._columns_in_place",
        "transaction.scan_records",
    }


@pytest.mark.slow
def test_no_new_finally_awaits():
    """After such a block, compiled code raises whichever exception is being handled, even a caller's. These
    blocks are only ever entered by an exception."""
    waits = ast.Await | ast.AsyncWith | ast.AsyncFor
    found = functions_where(lambda node: isinstance(node, ast.Try) and has(node.finalbody, waits))
    assert found == {"node.run", "grpc_server.run"}


def named_tuples(thing):
    """Yield the NamedTuples that a module's variable is, holds or decodes."""
    if inspect.isclass(thing) and hasattr(thing, "_fields"):
        yield thing
    elif type(thing).__name__ == "Decoder":
        yield from named_tuples(thing.type)
    else:
        for part in thing if type(thing) is tuple else typing.get_args(thing):
            yield from named_tuples(part)


def test_what_msgspec_checks_keeps_its_types():
    """The compiler erases `tuple[bytes, ...]` to `tuple` and drops constraints, so a node would accept
    anything into its log."""
    users = [path for path in (ROOT / "raftd").rglob("*.py") if "import msgspec" in path.read_text()]
    checked = set()
    for path in users:
        module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
        for thing in vars(module).values():
            is_only_imported = inspect.isclass(thing) and thing.__module__ != module.__name__
            checked.update(() if is_only_imported else named_tuples(thing))
    assert {"Batch", "WriteSet", "AppendEntries"} <= {kind.__name__ for kind in checked}
    assert not {Path(inspect.getfile(kind)) for kind in checked} & set(compiled_modules())


def test_lazy_expressions_are_found():
    lines = (
        "first = next(x for x in y)",
        "rows = (x for x in y)",
        "a, b = (x for x in y)",
        "f(*(x for x in y))",
    )
    source = "\n".join(lines)
    assert list(lazy_expressions(ast.parse(source))) == [2]


def test_no_import_is_lazy():
    """mypyc would make it eager in silence, and so load what a command or a plaintext server does without."""
    assert [path for path in compiled_modules() if re.search(r"(?m)^lazy ", path.read_text())] == []
