"""The machines of the simulated network. Their addresses are of loopback, where plaintext is allowed."""

from tests.full_stack.vocabulary import PROXIES

NODES_MAX = 7
NODE_NAMES = tuple(f"n{number}" for number in range(1, NODES_MAX + 1))
_FIRST_SERVERS = (*PROXIES, "n1", "n2")
GRPC_CLIENTS = tuple(f"{kind}-at-{first}" for kind in ("clientctl", "plain") for first in _FIRST_SERVERS)
JSON_CLIENTS = tuple(f"json-at-{first}" for first in _FIRST_SERVERS)
ROOT_CLIENT = "root-at-p1"
ROOT_WORKER = "worker-at-n1"
CLIENTS = (*GRPC_CLIENTS, *JSON_CLIENTS, ROOT_CLIENT, ROOT_WORKER)
"""A client begins at the server in its name, and moves on to the others of that kind."""
ADMINISTRATOR, USER_ADMIN, OPERATOR = "administrator", "user-admin", "operator"
UPLOADER, STAGING, UNRELATED = "uploader", "staging", "unrelated"
MACHINES = (
    *NODE_NAMES,
    *PROXIES,
    *GRPC_CLIENTS,
    ADMINISTRATOR,
    *JSON_CLIENTS,
    ROOT_CLIENT,
    USER_ADMIN,
    OPERATOR,
    UPLOADER,
    STAGING,
    ROOT_WORKER,
    UNRELATED,
)
"""Append new ones: a machine's random numbers depend on its address, and saved stories depend on those."""
_NETWORK = "127.0.1."


def host_of(name: str) -> str:
    return f"{_NETWORK}{MACHINES.index(name) + 1}"


def name_of(host: str) -> str:
    return MACHINES[int(host.removeprefix(_NETWORK)) - 1]


def endpoint_of(name: str) -> str:
    return f"{host_of(name)}:2379"


def peer_url_of(name: str) -> str:
    return f"http://{host_of(name)}:2380"
