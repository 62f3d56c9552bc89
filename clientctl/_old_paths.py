"""Keeps the former import paths of the modules that have moved.

The units and scripts in `deploy` use those of `clientctl.tools`, because after a rollback they run with an
earlier release. So does the `deliver` of an operator who has another release than the machine.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

_MOVED = ("backup", "machines", "members")
_BACKUP = "clientctl.tools.backup"
_MACHINES = "clientctl.tools.machines"
_REGROUPED = {
    f"{_MACHINES}.{module}": f"{_MACHINES}.{folder}.{module}"
    for folder, modules in (
        ("system_python", ("faults", "host", "inspection", "installer", "renewer", "systemd")),
        ("raftd_python", ("receiver", "settings_files", "toml_text")),
        ("apply", ("installation", "users")),
        ("describe", ("configuration", "description", "editions", "last_seen", "preparation")),
        ("observe", ("claims", "observation", "operator_client", "software")),
        ("plan", ("outcomes", "planning")),
        ("ssh", ("remote",)),
        ("verify", ("verification",)),
    )
    for module in modules
} | {
    f"{_BACKUP}.health": f"{_BACKUP}.uploader.status",
    f"{_BACKUP}.uploader.space": f"{_BACKUP}.uploader.limit_enforcement",
    f"{_MACHINES}.checks": f"{_MACHINES}.observe.preflight",
    f"{_MACHINES}.examination": f"{_MACHINES}.verify.doctor",
    f"{_MACHINES}.ssh.session": f"{_MACHINES}.system_python.session",
}
_REGROUPED |= {
    f"clientctl.recipes.job_{module}": f"clientctl.recipes.queue.{module}"
    for module in ("claims", "dispatcher", "index", "isolation", "keys", "markers", "positions", "reads")
}


def _new_name(name: str) -> str:
    if name.startswith("clientctl.") and name.split(".")[1] in _MOVED:
        name = name.replace("clientctl.", "clientctl.tools.", 1)
    return _REGROUPED.get(name, name)


class OldPaths:
    """An import finder and loader that resolves an old name to the very module that has moved."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if _new_name(name) == name:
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
