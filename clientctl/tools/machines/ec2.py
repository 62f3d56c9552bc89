"""Configures an instance of the EC2 stack with the settings and the `Receiver` of a delivery.

The scripts in `deploy/ec2` run it there, as root, once the instance has its release, certificates and volume:

    python -m clientctl.tools.machines.ec2 boot ARGUMENT…   start the services; takes setup.sh's arguments
    python -m clientctl.tools.machines.ec2 upgrade          restart them with this release and its settings

The stack describes each instance in its user data, so its secret needs to hold nothing but certificates.
"""

import argparse
import os
import shlex
import shutil
import sys
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from functools import partial
from pathlib import Path
from typing import Final

import trio

from clientctl.connection.administration import Administration
from clientctl.tls import Tls
from clientctl.tools.machines.describe.configuration import (
    CLIENT_PORT,
    TLS_DIRECTORY,
    client_settings,
    node_settings,
    operator_settings,
    proxy_settings,
)
from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.machine import Machine
from clientctl.tools.machines.observe.operator_client import CALL_TIMEOUT_S
from clientctl.tools.machines.raftd_python.folder import CLIENT_FILE, PROXY_FILE
from clientctl.tools.machines.raftd_python.nginx import COUNT_FILE, SYSTEM_NGINX, instances
from clientctl.tools.machines.raftd_python.receiver import Receiver
from clientctl.tools.machines.raftd_python.settings_files import BACKUP_FILE
from clientctl.tools.machines.raftd_python.toml_text import as_toml, with_value
from clientctl.tools.machines.system_python.host import Refused, read_text, write_text
from clientctl.tools.members.steps import Blocked
from clientctl.tools.users.changes import Action, User
from clientctl.tools.users.reconciliation import reconcile_users
from raftd.shared.tls.identity import Role

USER_DATA: Final = "/var/lib/cloud/instance/scripts/part-001"
PROXYD_COUNT: Final = 2
PROXY_ADDRESS: Final = f"0.0.0.0:{CLIENT_PORT}"
PROXY_METRICS_PORT: Final = 23801
CLUSTER_WAIT_S: Final = 15 * 60
"""How long the client waits for the other instances. CloudFormation waits 20 minutes for its signal."""
_RECORDS: Final = "stack"
"""In the place of /etc/raftd/delivered, which would make `doctor` advise a delivery."""


@dataclass(frozen=True)
class Arguments:
    """Those of setup.sh, which explains them. One that is not given is empty."""

    role: Role
    name: str
    secret: str
    members: str
    priority: str
    proxies: str
    backup: str
    auth: str

    @classmethod
    def parse(cls, words: Sequence[str]) -> Arguments:
        parser = argparse.ArgumentParser("setup.sh", allow_abbrev=False)
        parser.add_argument("role", type=Role)
        for field in fields(cls)[1:]:
            parser.add_argument(f"--{field.name}", default="")
        return cls(**vars(parser.parse_known_args(words)[0]))

    @classmethod
    def of_user_data(cls, path: Path) -> Arguments:
        """Raises Refused or OSError."""
        command = (read_text(path) or "").replace("\\\n", "").partition("/deploy/ec2/setup.sh ")[2]
        if not command:
            raise Refused(
                f"{path} is missing, or does not run setup.sh; terminate this instance to replace it"
            )
        return cls.parse(shlex.split(command.partition("\n")[0]))


class Instance:
    """This instance. Below a `root` other than "", only files change. Methods may raise Refused or OSError,
    and ValueError for an invalid file."""

    def __init__(self, arguments: Arguments, root: str = "") -> None:
        self._arguments, self._root = arguments, root
        self._configuration = Path(f"{root}/etc/raftd")
        files = self._client_files() if arguments.role is Role.CLIENT else self._server_files()
        self._receiver = Receiver(files, root, layout=SYSTEM_NGINX, records=_RECORDS)
        self.changes = self._receiver.changes

    def boot(self) -> None:
        """Write the settings, and start what does not run. Raises Blocked if it cannot create the users."""
        self._install()
        # Before the backup starts, so that it has no moment without authentication.
        if self._arguments.auth == "yes":
            self._enable_auth()
        self._receiver.start()
        self._receiver.reload_nginx()

    def upgrade(self) -> None:
        """Update the settings, and restart what runs with earlier ones, or with another release."""
        self._install()
        # A proxyd may restart only while the other serves. A backup that was stopped stays so.
        if self._arguments.role is Role.PROXY:
            self._receiver.start()
        self._receiver.outdate()
        self._receiver.restart()

    def _install(self) -> None:
        if self._arguments.role is Role.PROXY:
            self._adopt_proxy_settings()
        if self._arguments.role is Role.CLIENT:
            write_text(
                Path(f"{self._root}/etc/profile.d/raftd.sh"), "export PATH=$PATH:/opt/raftd/venv/bin\n"
            )
        self._receiver.install(updates=True)

    def _server_files(self) -> dict[str, str]:
        given, files = self._arguments, {}
        members = (member.split("=") for member in given.members.split(","))
        nodes = {name: Machine(name, Role.NODE, (address,), ssh="") for name, address in members}
        cluster = Description(given.secret.rpartition("/")[0], [*nodes.values()], (), backup="", backup_on="")
        # The secrets of early stacks have no operator's key. A proxy's own is enough for upgrade.sh.
        if (self._configuration / "tls/operator").is_dir():
            files[CLIENT_FILE] = as_toml(operator_settings(cluster, f"{TLS_DIRECTORY}/operator"))
        elif given.role is Role.PROXY:
            files[CLIENT_FILE] = as_toml(operator_settings(cluster, TLS_DIRECTORY))
        if given.role is Role.PROXY:
            proxy = proxy_settings(cluster, PROXY_ADDRESS, PROXY_METRICS_PORT)
            return files | {PROXY_FILE: as_toml(proxy), COUNT_FILE: f"{PROXYD_COUNT}\n"}
        node = {**node_settings(cluster, nodes[given.name]), "leader-priority": int(given.priority or 0)}
        # These equal the URLs that it listens at, and an existing stack's nodes do without them.
        del node["advertise-client-urls"], node["initial-advertise-peer-urls"]
        return files | {f"{given.name}.toml": as_toml(node)}

    def _client_files(self) -> dict[str, str]:
        given = self._arguments
        settings = client_settings(given.proxies.split(","), TLS_DIRECTORY)
        # A running instance's user data does not name a proxy that was added later.
        settings["endpoints"] = self._installed(CLIENT_FILE).get("endpoints", settings["endpoints"])
        backup = read_text(self._configuration / BACKUP_FILE)
        if backup is None and given.backup:
            backup = f"BACKUP_URL={given.backup}\nAWS_DEFAULT_REGION={os.environ['AWS_DEFAULT_REGION']}\n"
        return {CLIENT_FILE: as_toml(settings)} | ({BACKUP_FILE: backup} if backup else {})

    def _adopt_proxy_settings(self) -> None:
        """Earlier stacks lack the proxyd.toml from which the other files are generated. Make it of the first
        proxyd's settings, and keep copies of all, because the operator may have edited them."""
        generated = [self._configuration / name for name in instances(PROXYD_COUNT, SYSTEM_NGINX)]
        if (self._configuration / PROXY_FILE).exists() or not self._installed(generated[0].name):
            return
        text = read_text(generated[0]) or ""
        if text.startswith(SYSTEM_NGINX.header):
            return  # the operator has deleted proxyd.toml to get the defaults
        for path in filter(Path.exists, [*generated, self._configuration / SYSTEM_NGINX.file]):
            shutil.copy(path, f"{path}.before")
        text = with_value(text, ("listen-addr",), PROXY_ADDRESS)
        for key in ("proxy-protocol-networks", "siblings-dir"):
            text = with_value(text, (key,), None)
        write_text(self._configuration / PROXY_FILE, text)

    def _enable_auth(self) -> None:
        """The client instance runs the backup and the operator's commands, so its user gets the role root."""
        settings = self._installed(CLIENT_FILE)
        tls = Tls(settings["cacert"], settings["cert"], settings["key"])
        client = Administration(self._arguments.proxies.split(","), CALL_TIMEOUT_S, tls=tls)
        # An instance knows only of its own user.
        add = partial(
            reconcile_users, allows=lambda it: it.action is Action.CREATE, report=self.changes.append
        )
        trio.run(add, client, [User(self._arguments.name, is_admin=True)], CLUSTER_WAIT_S)

    def _installed(self, name: str) -> Mapping[str, str]:
        path = self._configuration / name
        try:
            return tomllib.loads(read_text(path) or "")
        except ValueError as error:
            raise Refused(f"{path}: {error}; correct or delete the file") from None


def main(command: str, *words: str, root: str = "") -> int:
    os.umask(0o022)
    try:
        arguments = Arguments.parse(words) if words else Arguments.of_user_data(Path(root + USER_DATA))
        instance = Instance(arguments, root)
        {"boot": instance.boot, "upgrade": instance.upgrade}[command]()
    except (Refused, Blocked, OSError, ValueError) as error:
        print(error, file=sys.stderr)
        return 1
    print(f"{arguments.name}: {'; '.join(instance.changes) or 'up to date'}")
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
