"""Packs modules with all that they import from this project, so that a machine can run them whichever release
it has, if any."""

import ast
from collections.abc import Iterator
from functools import cache
from importlib import resources
from typing import Final

_PACKAGES: Final = ("clientctl", "raftd")
_LOADER: Final = """
import importlib.machinery, sys

class Sent:
    sources = {sources!a}

    def find_spec(self, name, path, target=None):
        is_package = any(other.startswith(name + ".") for other in self.sources)
        if is_package or name in self.sources:
            return importlib.machinery.ModuleSpec(name, self, is_package=is_package)

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        exec(compile(self.sources.get(module.__name__, ""), module.__name__, "exec"), vars(module))

sys.meta_path.insert(0, Sent())
"""


def loader_of(*modules: str) -> str:
    """Return a program after which these modules can be imported. Their parent packages are empty."""
    return _LOADER.format(sources=dict(sources_of(*modules)))


@cache
def sources_of(*modules: str) -> frozendict[str, str]:
    """Return the source of these modules and of those that they import, directly or not, by name."""
    sources = {}
    pending = list(modules)
    while pending:
        if (name := pending.pop()) not in sources and (source := _source_of(name)) is not None:
            sources[name] = source
            pending += _imports_in(source)
    return frozendict(sources)


def modules_in(package: str) -> list[str]:
    files = sorted(file.name for file in resources.files(package).iterdir())
    names = (file.removesuffix(".py") for file in files if file.endswith(".py"))
    return [f"{package}.{name}" for name in names if name != "__init__"]


def _source_of(name: str) -> str | None:
    """Return None unless the name is that of one of this project's modules or packages."""
    top, *parts = name.split(".")
    if top not in _PACKAGES:
        return None
    path = "/".join(parts)
    files = (resources.files(top).joinpath(file) for file in (f"{path}.py", f"./{path}/__init__.py"))
    return next((file.read_text("utf-8") for file in files if file.is_file()), None)


def _imports_in(source: str) -> Iterator[str]:
    """Yield each imported name that may be a module's."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from (node.module, *(f"{node.module}.{alias.name}" for alias in node.names))
