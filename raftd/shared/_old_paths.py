"""Keeps the former import paths of modules that have moved."""

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType


class OldPaths:
    """An import finder and loader that resolves an old name to the very module that has moved.
    `new_name` returns any other name unchanged."""

    def __init__(self, new_name: Callable[[str], str]) -> None:
        self._new_name = new_name

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if self._new_name(name) == name:
            return None
        from importlib.util import find_spec

        moved = find_spec(self._new_name(name))
        # The import system accepts any object with a loader's methods, but the stubs require a subclass.
        return moved and ModuleSpec(name, self, origin=moved.origin)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._new_name(module.__name__))

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m`."""
        program = f"import runpy; runpy.run_module({self._new_name(name)!r}, run_name='__main__')"
        return compile(program, name, "exec")
