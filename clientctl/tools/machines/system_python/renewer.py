"""Runs on a machine, as root: sets the machine up to renew the cluster's certificates, or lets the renewing
machine log in.

Functions may raise Refused or OSError.
"""

from __future__ import annotations

import hashlib
import json
import os
import pwd
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, TypedDict

from clientctl.tools.machines.system_python import journal
from clientctl.tools.machines.system_python.host import Refused, read_text, run, write_text
from clientctl.tools.machines.system_python.inspection import RENEWAL_RESULT, RENEWAL_UNIT, renewal
from clientctl.tools.machines.system_python.session import login_user
from clientctl.tools.machines.system_python.systemd import Systemd

DIRECTORY: Final = Path("/etc/raftd/renewal")
"""A certificate directory with the CAs' keys, but without the private keys of any machine or person."""
HOST_KEYS: Final = "ssh-host-keys"
"""In a machine's folder: its lines of `_KNOWN_HOSTS`."""
RECEIVE: Final = "/opt/raftd/venv/share/raftd/renew-certificates.sh receive"
_KEY: Final = DIRECTORY / ".ssh/key"
_KNOWN_HOSTS: Final = DIRECTORY / ".ssh/known_hosts"
_WORKING_DIGEST: Final = DIRECTORY / ".tried"
"""The digest of the files with which a renewal has succeeded."""
_COMMENT: Final = "raftd-renewal"
_DROP_IN: Final = Path(f"/etc/systemd/system/{RENEWAL_UNIT}.service.d/delivered.conf")
_SSH: Final = (
    f"ssh -F none -i {_KEY} -o IdentitiesOnly=yes -o UserKnownHostsFile={_KNOWN_HOSTS} "
    "-o BatchMode=yes -o ConnectTimeout=15"
)
_SETTINGS: Final = f"""\
[Unit]
After=ssh.service sshd.service

[Service]
Environment=CERTS={DIRECTORY}
Environment="RAFTD_SSH={_SSH}"
ReadWritePaths={DIRECTORY}
"""


class Part(TypedDict):
    """A machine's part in the renewal."""

    accepted_keys: list[str]
    """The public SSH keys with which renewals may arrive, for any user."""
    login_keys: list[str]
    """The subset of `accepted_keys` for the user who has logged in."""
    has_ca_keys: bool
    key: str
    """The public SSH key with which it delivers renewals."""
    renewed: list[str]
    """The names of the machines to which it delivers them."""
    working_with: str
    """The `digest_of` the files with which its timer works; empty if it does not."""


def part() -> Part:
    is_scheduled = Systemd().is_running(f"{RENEWAL_UNIT}.timer")
    last = renewal()
    is_working = is_scheduled and last["directory"] == str(DIRECTORY) and not last["failure"]
    renewed = DIRECTORY.glob("*/ssh-destination") if is_scheduled else ()
    return Part(
        accepted_keys=sorted({key for keys in accepted_keys().values() for key in keys}),
        login_keys=accepted_keys().get(login_user(), []),
        has_ca_keys=DIRECTORY.exists(),
        key=(read_text(_KEY.with_suffix(".pub")) or "").strip(),
        renewed=[path.parent.name for path in renewed],
        working_with=(read_text(_WORKING_DIGEST) or "") if is_working else "",
    )


def accepted_keys() -> dict[str, list[str]]:
    """Return the keys that `authorize` has admitted, by user. Colleagues may log in as different ones."""
    keys_by_user = {}
    for account in (*pwd.getpwall(), pwd.getpwnam(login_user())):
        with suppress(OSError):  # root may be unable to read a home on NFS
            path = Path(account.pw_dir, ".ssh/authorized_keys")
            lines = (read_text(path) or "").splitlines() if path.is_file() else []
            if keys := [line.rpartition('" ')[2] for line in lines if _is_renewal_line(line)]:
                keys_by_user[account.pw_name] = keys
    return keys_by_user


def digest_of(files: dict[str, str]) -> str:
    return hashlib.sha256(json.dumps([files, _SETTINGS], sort_keys=True).encode()).hexdigest()


def create_key() -> str:
    """Return the public SSH key with which this machine delivers renewals."""
    DIRECTORY.mkdir(mode=0o700, exist_ok=True)
    if not _KEY.with_suffix(".pub").exists():
        _KEY.parent.mkdir(mode=0o700, exist_ok=True)
        _KEY.unlink(missing_ok=True)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", _COMMENT, "-f", str(_KEY))
    return (read_text(_KEY.with_suffix(".pub")) or "").strip()


def authorize(key: str) -> None:
    """Let this key deliver renewals as the user who has logged in, and do nothing else. The key replaces any
    earlier renewal key. An empty `key` only removes the earlier one."""
    for user, keys in accepted_keys().items():
        if keys != [key]:
            _authorize(user, "")
    _authorize(login_user(), key)


def _is_renewal_line(line: str) -> bool:
    return line.endswith(f" {_COMMENT}") and RECEIVE in line


def _authorize(user: str, key: str) -> None:
    account = pwd.getpwnam(user)

    def as_user(script: str, text: str = "") -> str:
        """Run a shell script as the user, in the user's home directory. The user can replace these files by
        links, so root must not write to them."""
        argv = ["sh", "-ec", f'cd "$0"; umask 077; {script}', account.pw_dir]
        result = subprocess.run(
            argv, input=text, capture_output=True, check=False, user=user, errors="surrogateescape"
        )
        if result.returncode:
            raise Refused(f"cannot change the authorized keys of {user}: {' '.join(result.stderr.split())}")
        return result.stdout

    if not key and not os.path.exists(f"{account.pw_dir}/.ssh/authorized_keys"):
        return
    lines = as_user("[ ! -e .ssh/authorized_keys ] || cat .ssh/authorized_keys").splitlines()
    command = RECEIVE if account.pw_uid == 0 else f"sudo -n {RECEIVE}"
    new_lines = [line for line in lines if not _is_renewal_line(line)]
    if key:
        new_lines.append(f'restrict,command="{command}" {key}')
    if sorted(new_lines) != sorted(lines):
        replace_script = "mkdir -p .ssh; cd .ssh; cat >keys.$$; sync keys.$$; mv keys.$$ authorized_keys"
        as_user(replace_script, "".join(f"{line}\n" for line in new_lines))


def take_over(files: dict[str, str]) -> dict[str, str] | None:
    """Store the directory's files, enable the timer, and renew once to see that it works. Returns
    `Renewal.undelivered`, or None if all that has already been done with the same files."""
    systemd = Systemd()
    digest = digest_of(files)
    if part()["working_with"] == digest and all((DIRECTORY / name).exists() for name in files):
        return None
    _WORKING_DIGEST.unlink(missing_ok=True)
    systemd.control("stop", RENEWAL_UNIT)
    kept_folders = {_KEY.parent.name, *(Path(name).parts[0] for name in files)}
    for folder in DIRECTORY.iterdir():
        if folder.is_dir() and folder.name not in kept_folders:
            shutil.rmtree(folder)
    for name, text in files.items():
        write_text(DIRECTORY / name, text, 0o600)
    write_text(
        _KNOWN_HOSTS, "".join(read_text(path) or "" for path in sorted(DIRECTORY.glob(f"*/{HOST_KEYS}")))
    )
    write_text(_DROP_IN, _SETTINGS)
    systemd.control("daemon-reload")
    systemd.control("enable", "--now", f"{RENEWAL_UNIT}.timer")
    try:
        systemd.control("start", RENEWAL_UNIT)
    except Refused:
        if undelivered := renewal()["undelivered"]:
            return undelivered
        raise Refused(f"its first renewal failed: {journal.failure(RENEWAL_UNIT)}") from None
    write_text(_WORKING_DIGEST, digest)
    return {}


def resign() -> bool:
    """Stop renewing, and delete the CAs' keys. Returns False if this machine has none."""
    if not DIRECTORY.exists():
        return False
    systemd = Systemd()
    systemd.control("disable", "--now", f"{RENEWAL_UNIT}.timer")
    systemd.control("stop", RENEWAL_UNIT)
    _DROP_IN.unlink(missing_ok=True)
    RENEWAL_RESULT.unlink(missing_ok=True)
    systemd.control("daemon-reload")
    shutil.rmtree(DIRECTORY)
    return True
