"""The machines of the simulated network. Their addresses are of loopback, where plaintext is allowed."""

from tests.whole_path.vocabulary import PROXIES

NODES_MAX = 7
NODE_NAMES = tuple(f"n{number}" for number in range(1, NODES_MAX + 1))
CLIENTS = tuple(f"{kind}-at-{first}" for kind in ("clientctl", "plain") for first in (*PROXIES, "n1", "n2"))
"""A client begins at the server in its name, and goes on to the others of that kind."""
ADMINISTRATOR = "administrator"
MACHINES = (*NODE_NAMES, *PROXIES, *CLIENTS, ADMINISTRATOR)
_NETWORK = "127.0.1."


def host_of(name: str) -> str:
    return f"{_NETWORK}{MACHINES.index(name) + 1}"


def name_of(host: str) -> str:
    return MACHINES[int(host.removeprefix(_NETWORK)) - 1]


def endpoint_of(name: str) -> str:
    return f"{host_of(name)}:2379"


def peer_url_of(name: str) -> str:
    return f"http://{host_of(name)}:2380"
