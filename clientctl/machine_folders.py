"""Writes a folder for each machine of a new cluster, with its configuration and certificates, for
`deploy/install.sh`.

The folders are those of a `CertificateDirectory`. Besides its certificates, each has:

    NAME.toml or proxyd.toml   the configuration of its server
    clientctl.toml             the settings of `clientctl` on that machine
    operator/                  on servers: the administrator's certificate
    backup.env                 on the machine that runs the continuous backup
    ssh-destination            where `renew-certificates.sh` delivers to
"""

import ipaddress
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from clientctl.certificates import CertificateDirectory, Holder
from clientctl.internal.certificate_authority import CertificatesRefused
from clientctl.internal.output_file import write_output
from raftd.shared.tls.identity import Role

OPERATOR: Final = "root"
"""The name in the operator's certificate. That user exists, with all rights, whenever authentication is
on."""
CLIENT_PORT, PEER_PORT, PROXY_PORT = 2379, 2380, 5379
_TLS: Final = "/etc/raftd/tls"
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
_HOST_NAME: Final = re.compile(r"(?![\d.]+$)[A-Za-z0-9][A-Za-z0-9.-]{0,252}")
_RESERVED: Final = re.compile(rf"{OPERATOR}|clientctl|proxyd(-.*)?")
"""Names that would collide with the operator's folder, or with another file in /etc/raftd."""
_HIDDEN: Final = re.compile(r"/*(/home|/root|/run/user|/tmp|/var/tmp|/dev)(/|$)")
"""Directories that raftd-backup.service cannot reach, or of which it has a private copy."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The machines of a cluster. Each is dialled at its first host. `backup` is a URL, or empty."""

    cluster: str
    machines: Sequence[Holder]
    backup: str = ""

    def of(self, role: Role) -> list[Holder]:
        return [machine for machine in self.machines if machine.role is role]


def write_machine_folders(certificates: CertificateDirectory, plan: Plan, days: float) -> None:
    """Create the authorities and all folders. Raises CertificatesRefused or OSError."""
    _check(plan)
    certificates.init(plan.cluster, [*plan.machines, Holder(OPERATOR, Role.ADMIN)], days)
    nodes, proxies = plan.of(Role.NODE), plan.of(Role.PROXY)
    endpoints = _urls(proxies, PROXY_PORT) or _urls(nodes, CLIENT_PORT)
    # The nodes too, so that the operator's commands work while no proxy does.
    every = ",".join(filter(None, (_urls(proxies, PROXY_PORT), _urls(nodes, CLIENT_PORT))))
    operator = certificates.directory.resolve() / OPERATOR
    for machine in plan.machines:
        folder = certificates.directory / machine.name
        files = {"ssh-destination": f"root@{machine.hosts[0]}\n"}
        if machine.role is Role.CLIENT:
            files["clientctl.toml"] = as_toml(_calling(endpoints, _TLS))
        else:
            files["clientctl.toml"] = as_toml(_calling(every, "/etc/raftd/operator"))
            (folder / "operator").mkdir(mode=0o700)
        if machine.role is Role.NODE:
            files[f"{machine.name}.toml"] = as_toml(_node(plan, machine))
        elif machine.role is Role.PROXY:
            files["proxyd.toml"] = as_toml(_proxy(nodes, machine))
        if plan.backup and machine is (proxies or nodes)[0]:
            files["backup.env"] = f"BACKUP_URL={plan.backup}\n"
        for name, text in files.items():
            write_output(folder / name, text.encode(), 0o600 if name == "backup.env" else 0o644)
    write_output(operator / "clientctl.toml", as_toml(_calling(every, str(operator))).encode(), 0o644)
    copy_operator(certificates.directory)


def copy_operator(directory: Path) -> None:
    """Copy the operator's current certificate into every machine's folder that has one."""
    for folder in directory.glob("*/operator"):
        for file in (*(directory / OPERATOR).glob("*.crt"), *(directory / OPERATOR).glob("*.key")):
            write_output(folder / file.name, file.read_bytes(), file.stat().st_mode & 0o777)


def as_toml(settings: Mapping[str, str]) -> str:
    # JSON's escapes are TOML's, but for DEL and surrogate pairs.
    quoted = {
        key: json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
        for key, value in settings.items()
    }
    return "".join(f"{key} = {value}\n" for key, value in quoted.items())


def _check(plan: Plan) -> None:
    if not plan.of(Role.NODE):
        raise CertificatesRefused("a cluster needs nodes; give --node NAME=HOST for each, usually three")
    if re.search(r"""[\s"'\\]""", plan.backup):
        raise CertificatesRefused(
            f"--backup {plan.backup!r}: give a URL without spaces, quotes or backslashes"
        )
    if plan.backup and not re.match(r"/|s3://[^/]", plan.backup):
        raise CertificatesRefused(f"--backup {plan.backup!r}: give an absolute path, or s3://BUCKET/PREFIX")
    if hidden := _HIDDEN.match(plan.backup):
        raise CertificatesRefused(
            f"--backup {plan.backup!r}: the service's sandbox hides {hidden[1]}; give /var/lib/raftd-backup, "
            "or a directory in /mnt or /srv"
        )
    seen: dict[str, str] = {}
    for machine in plan.machines:
        if not _NAME.fullmatch(machine.name) or _RESERVED.fullmatch(machine.name):
            raise CertificatesRefused(f"{machine.name!r} cannot name a machine; choose another, such as n1")
        if not machine.hosts:
            raise CertificatesRefused(f"{machine.name} needs its address; give {machine.name}=HOST")
        host = machine.hosts[0]
        if not _is_address(host) and not _HOST_NAME.fullmatch(host):
            raise CertificatesRefused(f"{host!r} is neither an IP address nor a host name (without port)")
        # Each would overwrite the other's certificates in /etc/raftd/tls.
        if (other := seen.setdefault(host.lower(), machine.name)) != machine.name:
            raise CertificatesRefused(
                f"{other} and {machine.name} are both at {host}; give each its own machine"
            )


def _node(plan: Plan, node: Holder) -> dict[str, str]:
    return {
        "listen-client-urls": _url(_listening_host(node), CLIENT_PORT),
        "advertise-client-urls": _url(node.hosts[0], CLIENT_PORT),
        "listen-peer-urls": _url(_listening_host(node), PEER_PORT),
        "initial-advertise-peer-urls": _url(node.hosts[0], PEER_PORT),
        "initial-cluster": ",".join(f"{it.name}={_url(it.hosts[0], PEER_PORT)}" for it in plan.of(Role.NODE)),
        "initial-cluster-token": plan.cluster,
        "auto-compaction-retention": "24h",
        "listen-metrics-urls": "http://127.0.0.1:2381",
        **_serving(),
        "peer-cert-file": f"{_TLS}/peer.crt",
        "peer-key-file": f"{_TLS}/peer.key",
        "peer-trusted-ca-file": f"{_TLS}/peer-ca.crt",
        "peer-crl-file": f"{_TLS}/peer.crl",
    }


def _proxy(nodes: Sequence[Holder], proxy: Holder) -> dict[str, str]:
    return {
        "listen-addr": _url(_listening_host(proxy), PROXY_PORT).removeprefix("https://"),
        "listen-metrics-urls": "http://127.0.0.1:5381",
        **_serving(),
        **_calling(_urls(nodes, CLIENT_PORT), _TLS),
    }


def _serving() -> dict[str, str]:
    return {
        "cert-file": f"{_TLS}/server.crt",
        "key-file": f"{_TLS}/server.key",
        "trusted-ca-file": f"{_TLS}/client-ca.crt",
        "client-crl-file": f"{_TLS}/client.crl",
    }


def _calling(endpoints: str, folder: str) -> dict[str, str]:
    files = {"cacert": "server-ca.crt", "cert": "client.crt", "key": "client.key"}
    return {"endpoints": endpoints} | {key: f"{folder}/{file}" for key, file in files.items()}


def _listening_host(machine: Holder) -> str:
    """A machine's own name often resolves to loopback there, so one without an address listens on all."""
    return machine.hosts[0] if _is_address(machine.hosts[0]) else "0.0.0.0"


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _urls(machines: Sequence[Holder], port: int) -> str:
    return ",".join(_url(machine.hosts[0], port) for machine in machines)


def _url(host: str, port: int) -> str:
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
