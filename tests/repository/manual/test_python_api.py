"""The public API is what `__all__` declares, and the reference describes all of it and nothing else."""

import importlib
import inspect
import re

import pytest

from docs.generators.console import DOCS
from docs.generators.python_api import MODULES, ON_TRIO, described, is_alias, members
from tests.repository.manual.programs import PROGRAMS

PAGE = (DOCS / "reference/python.md").read_text()
DECLARING = [
    "clientctl",
    "clientctl.etcd3",
    "raftd.testing",
    *(
        f"clientctl.{path.stem}"
        for path in sorted((DOCS.parent / "clientctl").glob("[a-z]*.py"))
        if "\n__all__ = " in path.read_text()
    ),
]


@pytest.mark.parametrize("module_name", DECLARING)
def test_every_declared_name_exists_and_is_in_the_reference(module_name):
    module = importlib.import_module(module_name)
    section = PAGE.partition(f"\n## {module_name}\n")[2].partition("\n## ")[0]
    if module_name == "clientctl.aio":
        assert module.__all__ == importlib.import_module("clientctl.sync").__all__
        section = PAGE
    for name in module.__all__:
        assert hasattr(module, name)
        assert f"### {name}\n" in section or f"`{name}`" in section or f"`{module_name}.{name}`" in PAGE, name


@pytest.mark.parametrize("module_name", MODULES)
def test_every_public_name_and_member_has_a_docstring(module_name):
    for name, thing in described(module_name).items():
        # A dataclass without a docstring gets its signature as one.
        assert is_alias(thing) or not (thing.__doc__ or f"{name}(").startswith(f"{name}("), name
        if inspect.isclass(thing):
            assert not [member for member, (_, docstring) in members(thing).items() if not docstring], name


@pytest.mark.parametrize("module_name", DECLARING)
def test_every_public_class_has_a_repr(module_name):
    module = importlib.import_module(module_name)
    for name in set(module.__all__) - {"Transactions"}:  # a namespace without state
        thing = getattr(module, name)
        assert not inspect.isclass(thing) or thing.__repr__ is not object.__repr__, name


def test_the_reference_shows_no_internals():
    assert not re.findall(
        r"on_trio|TrioThread|\bthread,|:meta|raftd\.shared|clientctl\.(arguments|connection|files|handles|recipes|threads)|_MAX",
        PAGE,
    )


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_programs_of_the_manual_import_only_public_names(name):
    for module, names in re.findall(r"^from ((?:clientctl|raftd)\S*) import (.+)", PROGRAMS[name], re.M):
        assert set(names.split(", ")) <= set(importlib.import_module(module).__all__)


@pytest.mark.parametrize("name", ON_TRIO)
def test_the_asynchronous_clients_have_the_described_members(name):
    wanted = members(described("clientctl.sync")[name]).keys() - {"close"}
    for module in ("clientctl.aio", ON_TRIO[name]):
        kind = getattr(importlib.import_module(module), name)
        source = inspect.getsource(kind)  # for the attributes of an instance
        assert not [
            it for it in wanted if not hasattr(kind, it) and not re.search(rf"self\.{it}\b.* = ", source)
        ]
