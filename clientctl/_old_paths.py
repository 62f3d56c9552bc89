"""Keeps the former import paths of the folders that have moved into `clientctl.tools`.

The units and scripts in `deploy` use these paths, because after a rollback they run with an earlier release.
So does the `deliver` of an operator who has another release than the machine.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

_MOVED = ("backup", "machines", "members")


def _new_name(name: str) -> str:
    return name.replace("clientctl.", "clientctl.tools.", 1)


class OldPaths:
    """An import finder and loader that resolves an old name to the very module that has moved."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith("clientctl.") or name.split(".")[1] not in _MOVED:
            return None
        from importlib.util import find_spec

        moved = find_spec(_new_name(name))
        return moved and ModuleSpec(name, self, origin=moved.origin)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_new_name(module.__name__))

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m`."""
        program = f"import runpy; runpy.run_module({_new_name(name)!r}, run_name='__main__')"
        return compile(program, name, "exec")
