"""Sends renewed certificates to the machines.

`renew-certificates.sh send` runs this module, with the folders that it has extended on standard input:

    python -m clientctl.tools.machines.renewal DIRECTORY
"""

import io
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from clientctl.tools.certificates.ca import CertificatesRefused
from clientctl.tools.machines.describe.description import DescriptionFile, host_keys_in
from clientctl.tools.machines.describe.preparation import SSH_FILE
from clientctl.tools.machines.describe.renewal_files import public_files
from clientctl.tools.machines.ssh.command import AS_ROOT, UNKNOWN_HOST_KEY, SshCommand, explain, ssh_command
from clientctl.tools.machines.ssh.logins import PARALLEL_MACHINES
from clientctl.tools.machines.system_python import renewer
from clientctl.tools.machines.system_python.host import Refused, read_text

DELIVERY_TIMEOUT_S: Final = 60
_PROGRAM: Final = "renew-certificates.sh"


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
        for path in public_files(folder):
            archive.add(path, path.relative_to(folder))
    try:
        # Try the known hosts of SSH first, and then the host keys that are recorded in the folder.
        for host_keys in dict.fromkeys(("", host_keys_in(folder))):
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
    except CertificatesRefused as refused:  # a broken cluster.toml must not let the certificates expire
        _complain(str(refused))
        key = ""
    with ssh_command(key) as ssh, ThreadPoolExecutor(PARALLEL_MACHINES) as pool:
        failures = list(filter(None, pool.map(lambda folder: _send(ssh, folder, directory), folders)))
    for failure in failures:  # last, because `doctor` shows the last line of the log
        _complain(failure)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), [Path(line) for line in sys.stdin.read().splitlines() if line]))
