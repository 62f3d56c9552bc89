"""The daily renewal of certificates: where it runs, and how it reaches the machines.

`renew-certificates.sh send` runs this module, with the folders that it has extended on standard input:

    python -m clientctl.machines.renewal DIRECTORY
"""

import io
import json
import subprocess
import sys
import tarfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from clientctl.tools.certificates.authority import CertificatesRefused
from clientctl.tools.certificates.issuing import REGISTER_FILE
from clientctl.tools.machines.description import Description, DescriptionFile, Machine, host_keys_in
from clientctl.tools.machines.outcomes import Outcomes
from clientctl.tools.machines.preparation import SSH_FILE
from clientctl.tools.machines.raftd_python.certificate_files import NAMES
from clientctl.tools.machines.ssh.command import AS_ROOT, UNKNOWN_HOST_KEY, SshCommand, explain, ssh_command
from clientctl.tools.machines.ssh.logins import PARALLEL_MACHINES, Logins
from clientctl.tools.machines.system_python import renewer
from clientctl.tools.machines.system_python.host import Refused, read_text
from clientctl.tools.machines.system_python.inspection import Facts

DELIVERY_TIMEOUT_S: Final = 60
FIRST_RENEWAL_TIMEOUT_S: Final = 10 * 60
OTHER_HOLDERS: Final = "others"
"""In the renewing machine's register: those that it does not renew, for a rebuilt directory to revoke."""
_PROGRAM: Final = "renew-certificates.sh"


def arrange(
    machines: Sequence[Machine],
    description: Description,
    files: Mapping[str, str],
    logins: Logins,
    outcomes: Outcomes,
) -> None:
    """Give these machines their parts: `renew_on` renews with the `files_to_renew`, and no other does."""
    chosen = next((machine for machine in description.machines if machine.name == description.renew_on), None)
    key = ""
    if chosen is not None and chosen.name not in outcomes.dropped:
        with outcomes.catching(chosen.name):
            key = logins.to(chosen).call(renewer.create_key)

    def prepare(machine: Machine) -> None:
        with outcomes.catching(machine.name):
            if machine != chosen:
                _resign(machine, logins, outcomes)
            # While the chosen machine cannot be asked, its key stays authorized.
            if key or not description.renew_on:
                logins.to(machine).call(renewer.authorize, key=key)

    logins.each(prepare, machines)
    if chosen is not None and chosen in machines and key:
        with outcomes.catching(chosen.name):
            if logins.to(chosen).call(renewer.take_over, timeout_s=FIRST_RENEWAL_TIMEOUT_S, files=files):
                outcomes.note(chosen.name, "renews the certificates daily, with the authorities' keys")


def withdraw(machine: Machine, logins: Logins, outcomes: Outcomes) -> None:
    """Let a retired machine neither make nor take renewals. Raises Refused."""
    _resign(machine, logins, outcomes)
    logins.to(machine).call(renewer.authorize, key="")


def _resign(machine: Machine, logins: Logins, outcomes: Outcomes) -> None:
    if logins.to(machine).call(renewer.resign):
        outcomes.note(machine.name, "stopped renewing, and deleted the authorities' keys")


def files_to_renew(description: Description, directory: Path, facts: Mapping[str, Facts]) -> dict[str, str]:
    """Return the renewing machine's certificate directory. It reaches the others at the cluster's addresses,
    which outlast their SSH addresses. For one that has not been inspected, it keeps how it logs in."""
    machines = [machine for machine in description.machines if machine.ssh]
    paths = [*directory.glob("authorities/[!.]*.cr[tl]"), *directory.glob("authorities/[!.]*-ca.key")]
    paths += [path for machine in machines for path in _public_files(directory / machine.name)]
    files = {path.relative_to(directory).as_posix(): read_text(path) or "" for path in paths}
    register = json.loads((directory / REGISTER_FILE).read_text())
    others = register[OTHER_HOLDERS] = register["holders"]
    register["holders"] = {machine.name: others.pop(machine.name) for machine in machines}
    files[REGISTER_FILE] = json.dumps(register)
    for machine in (machine for machine in machines if machine.name in facts):
        own, host = facts[machine.name], machine.hosts[0]
        user, port = own["user"], own["ssh_port"]
        address = f"[{host}]" if ":" in host else host
        files[f"{machine.name}/{SSH_FILE}"] = (
            f"{user}@{host}" if port == 22 else f"ssh://{user}@{address}:{port}"
        )
        known_as = host if port == 22 else f"[{host}]:{port}"
        files[f"{machine.name}/{renewer.HOST_KEYS}"] = "".join(
            f"{known_as} {key}" for key in own["host_keys"]
        )
    return files


def _public_files(folder: Path) -> list[Path]:
    return [folder / name for name in NAMES if not name.endswith(".key") and (folder / name).exists()]


def _send(ssh: SshCommand, folder: Path, directory: Path) -> str:
    """Deliver a folder's public files. Returns why that has failed, or nothing."""
    destination = (read_text(folder / SSH_FILE) or "").strip()
    if not destination:
        # `clientctl setup` writes a folder with settings but no destination only on request.
        is_by_hand, is_server = (folder / "clientctl.toml").exists(), (folder / "server.crt").exists()
        if is_server and not is_by_hand:
            return f"could not deliver {folder} to an unknown address; run clientctl setup --dir {directory}"
        if is_server:
            _complain(f"{folder} has no {SSH_FILE}; deliver it yourself")
        return ""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        for path in _public_files(folder):
            archive.add(path, path.relative_to(folder))
    try:
        for host_keys in dict.fromkeys(("", host_keys_in(folder))):  # as `Logins` does
            argv = ssh.argv(destination, f"{AS_ROOT} {renewer.RECEIVE}", host_keys=host_keys)
            done = subprocess.run(
                argv, input=packed.getvalue(), capture_output=True, timeout=DELIVERY_TIMEOUT_S, check=False
            )
            if UNKNOWN_HOST_KEY.encode() not in done.stderr:
                break
        printed = (done.stdout + b"\n" + done.stderr).decode(errors="replace").splitlines()
        reason = explain(destination, done.returncode, printed) if done.returncode else ""
    except subprocess.TimeoutExpired:
        reason = f"no answer within {DELIVERY_TIMEOUT_S} s"
    except (Refused, OSError) as error:
        reason = str(error)
    if reason:
        return f"could not deliver {folder} to {destination}: {reason}"
    print(f"{_PROGRAM}: delivered {folder} to {destination}\n", end="", flush=True)
    return ""


def _complain(text: str) -> None:
    sys.stderr.write(f"{_PROGRAM}: {text}\n")


def main(directory: Path, folders: Sequence[Path]) -> int:
    """Deliver these folders. Returns 1 if a machine was not reached or refused a file."""
    try:
        file = DescriptionFile(directory)
        key = file.description().ssh_key if file.exists else ""
    except CertificatesRefused as refused:  # an edit that is half done must not let the certificates expire
        _complain(str(refused))
        key = ""
    with ssh_command(key) as ssh, ThreadPoolExecutor(PARALLEL_MACHINES) as pool:
        failures = list(filter(None, pool.map(lambda folder: _send(ssh, folder, directory), folders)))
    for failure in failures:  # last, because `doctor` shows the last line of the log
        _complain(failure)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), [Path(line) for line in sys.stdin.read().splitlines() if line]))
