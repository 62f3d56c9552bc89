"""The settings of the programs on each machine."""

from collections.abc import Sequence
from typing import Final

from clientctl.arguments.flags_and_toml import HERE
from clientctl.tools.certificates.issuing import Holder
from clientctl.tools.machines.describe.description import Description
from clientctl.tools.machines.machine import Machine, is_address
from raftd.shared.tls.identity import Role

CLIENT_PORT, PEER_PORT, PROXY_PORT = 2379, 2380, 5379
PROXY_METRICS_PORT: Final = 5381
ADDRESS_SETTINGS: Final = (
    *("listen-client-urls", "advertise-client-urls", "listen-peer-urls", "initial-advertise-peer-urls"),
    *("listen-addr", "initial-cluster", "endpoints"),
)
"""The settings that follow from the description. The others are defaults, which the operator may edit."""
TLS_DIRECTORY: Final = "/etc/raftd/tls"


def settings_of(machine: Machine, description: Description) -> dict[str, dict[str, str]]:
    """Return the settings of a machine's programs, by file name."""
    if machine.role is Role.CLIENT:
        return {"clientctl.toml": client_settings(_clients_endpoints(description), TLS_DIRECTORY)}
    files = {"clientctl.toml": operator_settings(description, "/etc/raftd/operator")}
    if machine.role is Role.NODE:
        return files | {f"{machine.name}.toml": node_settings(description, machine)}
    address = _url(listening_host(machine), PROXY_PORT).removeprefix("https://")
    return files | {"proxyd.toml": proxy_settings(description, address, PROXY_METRICS_PORT)}


def person_settings(description: Description, person: Holder) -> dict[str, str]:
    if person.role is Role.ADMIN:
        return operator_settings(description, HERE)
    return client_settings(_clients_endpoints(description), HERE)


def _clients_endpoints(description: Description) -> list[str]:
    return _urls(description.of(Role.PROXY), PROXY_PORT) or _urls(description.of(Role.NODE), CLIENT_PORT)


def operator_settings(description: Description, folder: str) -> dict[str, str]:
    """Return the settings of `clientctl` for the operator's certificate in `folder`."""
    # The nodes too, so that the operator's commands work while no proxy does.
    return client_settings(
        _urls(description.of(Role.PROXY), PROXY_PORT) + _urls(description.of(Role.NODE), CLIENT_PORT), folder
    )


def peer_url(node: Machine) -> str:
    return _url(node.hosts[0], PEER_PORT)


def client_url(node: Machine) -> str:
    return _url(node.hosts[0], CLIENT_PORT)


def proxy_url(proxy: Machine) -> str:
    return _url(proxy.hosts[0], PROXY_PORT)


def node_settings(description: Description, node: Machine) -> dict[str, str]:
    return {
        "listen-client-urls": _url(listening_host(node), CLIENT_PORT),
        "advertise-client-urls": client_url(node),
        "listen-peer-urls": _url(listening_host(node), PEER_PORT),
        "initial-advertise-peer-urls": peer_url(node),
        "initial-cluster": ",".join(f"{peer.name}={peer_url(peer)}" for peer in description.of(Role.NODE)),
        "initial-cluster-token": description.cluster,
        "auto-compaction-retention": "24h",
        "listen-metrics-urls": "http://127.0.0.1:2381",
        **_serving(),
        "peer-cert-file": f"{TLS_DIRECTORY}/peer.crt",
        "peer-key-file": f"{TLS_DIRECTORY}/peer.key",
        "peer-trusted-ca-file": f"{TLS_DIRECTORY}/peer-ca.crt",
        "peer-crl-file": f"{TLS_DIRECTORY}/peer.crl",
    }


def proxy_settings(description: Description, address: str, metrics_port: int) -> dict[str, str]:
    return {
        "listen-addr": address,
        "listen-metrics-urls": f"http://127.0.0.1:{metrics_port}",
        **_serving(),
        **client_settings(_urls(description.of(Role.NODE), CLIENT_PORT), TLS_DIRECTORY),
    }


def _serving() -> dict[str, str]:
    return {
        "cert-file": f"{TLS_DIRECTORY}/server.crt",
        "key-file": f"{TLS_DIRECTORY}/server.key",
        "trusted-ca-file": f"{TLS_DIRECTORY}/client-ca.crt",
        "client-crl-file": f"{TLS_DIRECTORY}/client.crl",
    }


def client_settings(endpoints: Sequence[str], folder: str) -> dict[str, str]:
    files = {"cacert": "server-ca.crt", "cert": "client.crt", "key": "client.key"}
    return {"endpoints": ",".join(endpoints)} | {key: f"{folder}/{file}" for key, file in files.items()}


def listening_host(machine: Machine) -> str:
    """Return where a server listens. On the machine itself, its host name often resolves to loopback. So a
    machine that is listed by name instead of by IP address listens on all addresses."""
    return machine.hosts[0] if is_address(machine.hosts[0]) else "0.0.0.0"


def _urls(machines: Sequence[Machine], port: int) -> list[str]:
    return [_url(machine.hosts[0], port) for machine in machines]


def _url(host: str, port: int) -> str:
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
