"""The command line of ssh, and the explanation of its failures."""

import os
import pwd
import re
import shlex
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from clientctl.tools.machines.system_python.host import Refused

CONNECT_TIMEOUT_S: Final = 15
EXPLANATION_LINES: Final = 6
_OVERRIDES: Final = f"""\
ConnectTimeout {CONNECT_TIMEOUT_S}
ServerAliveInterval 15
LogLevel INFO
ControlMaster no
RemoteCommand none
RequestTTY no
PermitLocalCommand no
ClearAllForwardings yes
ForwardAgent no
ForwardX11 no
VisualHostKey no
"""
"""These settings precede the user's own SSH configuration. Unlike options on the command line, they reach
jump hosts too."""
AS_ROOT: Final = 'as=; [ "$(id -u)" = 0 ] || as="sudo -n"; exec $as'
"""The prefix that makes `sh` run a command as root. The machine decides whether it needs sudo, because the
login user may come from ~/.ssh/config, and so be unknown here."""
UNKNOWN_HOST_KEY: Final = "Host key verification failed"
CHANGED_HOST_KEY: Final = "REMOTE HOST IDENTIFICATION HAS CHANGED"
SWITCH_ON: Final = "switch it on; if it is on, "
"""Begins the remedy for a machine whose sshd is not reached."""
_REMEDIES: Final = (
    (CHANGED_HOST_KEY, "if the machine has been replaced, delete its old host key with `ssh-keygen -R`"),
    (UNKNOWN_HOST_KEY, "run this in a terminal to confirm the host key, or first run `ssh {destination}`"),
    ('Please login as the user "([^"]+)"', "run `clientctl setup --ssh-user {0}`"),
    ('Load key "(.+)": bad permissions', "run `chmod 600 {0}`"),
    ("Too many authentication failures", "name the right key with `clientctl setup --ssh-key FILE`"),
    ("System is booting up", "try again when it has booted"),
    (
        "^tar: |is no archive of certificates",
        "this SSH key is only accepted for renewals; use one that is not restricted",
    ),
    ("must have a tty", "remove `Defaults requiretty` there with visudo, or log in as root"),
    ("python3'?: .*not found", "install python3 there"),
    ("sudo: .*not found|^sudo(-rs)?: ", "give the user passwordless sudo, or log in as root"),
    (
        "closed by UNKNOWN port",
        f"{SWITCH_ON}check the jump host, and if your key has a passphrase, first run "
        "`ssh-add`, because a jump host may block an address after failed logins",
    ),
    (r"Permission denied \(", "check `clientctl setup --ssh-user USER --ssh-key FILE`"),
    (
        "timed out|No route to host",
        f"{SWITCH_ON}allow SSH in the security group or firewall, or give its new address with "
        "`clientctl setup --ssh NAME=ADDRESS`",
    ),
    (
        "Connection refused",
        f"{SWITCH_ON}check that sshd is running, and that no firewall rejects connections",
    ),
)
"""Patterns in what ssh, sudo or the login have printed. The first that matches gives the remedy."""
_SILENT_LOGIN: Final = (
    "if `ssh {destination} true` hangs too, a login script such as ~/.bashrc starts another shell or waits "
    "for input; let it do that only in interactive shells"
)
_NOISE: Final = re.compile(
    "sudo: unable to resolve host|Warning: Permanently added|Transferred: |Bytes per second|"
    "IT IS POSSIBLE|Someone could be|It is also possible|Please contact your"
)


class SshCommand:
    """Builds ssh command lines. They use the hosts, users, keys and jump hosts in the user's SSH
    configuration, but none of its settings for interactive use. The variable RAFTD_SSH replaces the program
    and all its options."""

    def __init__(self, configuration: Path, key: str) -> None:
        self._configuration = configuration
        self._key = key

    def argv(
        self, destination: str, script: str, *, may_prompt: bool = False, host_keys: str = ""
    ) -> list[str]:
        """Return the command line that runs `script` in `sh` on a machine. `host_keys` are public keys, one
        per line, of which the machine must have one. Raises Refused."""
        try:
            program = shlex.split(os.environ.get("RAFTD_SSH", "")) or self._ssh(
                host_keys, may_prompt=may_prompt
            )
        except ValueError as error:
            raise Refused(f"RAFTD_SSH: {error}") from None
        return [*program, "--", destination, f"sh -c {shlex.quote(script)}"]

    def hint(self, destination: str, *options: str) -> str:
        """Return the command with which a person logs in to a machine."""
        return shlex.join(["ssh", *(["-i", self._key] if self._key else []), *options, destination])

    def _ssh(self, host_keys: str, *, may_prompt: bool) -> list[str]:
        key = ["-i", self._key, "-o", "IdentitiesOnly=yes"] if self._key else []
        # At the level VERBOSE, ssh says when its questions are over.
        options = ["BatchMode=no", "LogLevel=VERBOSE"] if may_prompt else ["BatchMode=yes"]
        if host_keys:
            file = self._configuration.with_name(uuid.uuid4().hex)
            file.write_text("".join(f"* {line}\n" for line in host_keys.splitlines()))
            options += [f'UserKnownHostsFile="{file}"', "StrictHostKeyChecking=yes", "UpdateHostKeys=no"]
        flags = [f"-o{option}" for option in ("ControlPath=none", *options)]
        return ["ssh", "-F", str(self._configuration), *flags, *key]


@contextmanager
def ssh_command(key: str = "") -> Iterator[SshCommand]:
    """Yield the ssh command with which to log in to machines. `key` is the path of a private key, or empty
    for ssh's own choice."""
    try:
        home = pwd.getpwuid(os.getuid()).pw_dir  # as ssh does, whatever HOME says
    except KeyError:
        home = "~"
    with TemporaryDirectory(prefix="raftd-ssh-") as directory:
        configuration = Path(directory, "config")
        configuration.write_text(f'{_OVERRIDES}Include "{home}/.ssh/config"\nInclude /etc/ssh/ssh_config\n')
        yield SshCommand(configuration, key)


def explain(destination: str, status: int | None, printed: Iterable[str]) -> str:
    """Return one line about a failed login: what was printed, and the remedy if it is known. `status` is None
    if ssh was still waiting."""
    stripped = (line.strip("@ \t\r\n") for line in printed)
    lines = list(dict.fromkeys(line for line in stripped if line and not _NOISE.match(line)))
    # ssh often gives the cause first, and ends with a line that says nothing.
    messages = "; ".join(line.rstrip(".") for line in lines[-EXPLANATION_LINES:])
    for pattern, remedy in _REMEDIES:
        if match := re.search(pattern, "\n".join(lines), re.MULTILINE):
            return f"{messages}; {remedy.format(*match.groups(), destination=destination)}"
    if status is None:
        remedy = _SILENT_LOGIN.format(destination=destination)
        return "; ".join(filter(None, (messages, f"{destination} did not answer", remedy)))
    return messages or f"{destination} did not answer; ssh exited with status {status}"
