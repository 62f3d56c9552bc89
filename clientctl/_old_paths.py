"""Keeps the former import paths of the modules that have moved.

The units and scripts in `deploy` use those of `clientctl.tools`, because after a rollback they run with an
earlier release. So does the `deliver` of an operator who has another release than the machine.
"""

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
_REGROUPED |= {
    f"clientctl.arguments.{module}": f"clientctl.files.{module}"
    for module in ("output_file", "spool", "standard_streams")
}


def new_name(name: str) -> str:
    if name.startswith("clientctl.") and name.split(".")[1] in _MOVED:
        name = name.replace("clientctl.", "clientctl.tools.", 1)
    return _REGROUPED.get(name, name)
