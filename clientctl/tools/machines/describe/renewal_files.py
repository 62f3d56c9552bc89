"""The part of a cluster's directory that the *renewing machine* gets: the machine that renews all
certificates daily. The *register* in that directory lists the holders of certificates."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from clientctl.tools.certificates.issuing import REGISTER_FILE
from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.describe.preparation import SSH_FILE
from clientctl.tools.machines.raftd_python.certificate_files import NAMES
from clientctl.tools.machines.system_python import renewer
from clientctl.tools.machines.system_python.host import read_text
from clientctl.tools.machines.system_python.inspection import Facts

OTHER_HOLDERS: Final = "others"
"""The key in the renewing machine's register that lists the holders which that machine does not renew. A
directory that is rebuilt from the machine needs the list to revoke them."""


def files_to_renew(description: Description, directory: Path, facts: Mapping[str, Facts]) -> dict[str, str]:
    """Return the renewing machine's certificate directory. That machine logs in to the others at their
    cluster addresses, which change less often than their SSH addresses. For a machine that has not been
    inspected, no login is sent, so the renewing machine keeps the previous one."""
    machines = [machine for machine in description.machines if machine.ssh]
    paths = [*directory.glob("authorities/[!.]*.cr[tl]"), *directory.glob("authorities/[!.]*-ca.key")]
    paths += [path for machine in machines for path in public_files(directory / machine.name)]
    files = {path.relative_to(directory).as_posix(): read_text(path) or "" for path in paths}
    register = json.loads((directory / REGISTER_FILE).read_text())
    # Keep only the machines under "holders", and leave the rest under OTHER_HOLDERS.
    others = register[OTHER_HOLDERS] = register["holders"]
    register["holders"] = {machine.name: others.pop(machine.name) for machine in machines}
    files[REGISTER_FILE] = json.dumps(register)
    for machine in (machine for machine in machines if machine.name in facts):
        machine_facts, host = facts[machine.name], machine.hosts[0]
        user, port = machine_facts["user"], machine_facts["ssh_port"]
        address = f"[{host}]" if ":" in host else host
        files[f"{machine.name}/{SSH_FILE}"] = (
            f"{user}@{host}" if port == 22 else f"ssh://{user}@{address}:{port}"
        )
        known_as = host if port == 22 else f"[{host}]:{port}"
        files[f"{machine.name}/{renewer.HOST_KEYS}"] = "".join(
            f"{known_as} {key}" for key in machine_facts["host_keys"]
        )
    return files


def public_files(folder: Path) -> list[Path]:
    return [folder / name for name in NAMES if not name.endswith(".key") and (folder / name).exists()]
