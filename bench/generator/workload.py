"""The parameters of a load run, built by the command line and sent to the generator processes."""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, ClassVar, Literal, get_args

from bench.config import OPEN_LOOP_CLIENTS_MAX
from bench.generator.credentials import Credentials
from clientctl.tls import Tls

Operation = Literal["put", "get", "mixed", "watch"]
Protocol = Literal["session", "etcd", "grpcio"]
Distribution = Literal["uniform", "zipfian", "sequential"]
Consistency = Literal["linearizable", "serializable"]

PROTOCOLS: tuple[str, ...] = get_args(Protocol)
DISTRIBUTIONS: tuple[str, ...] = get_args(Distribution)
CONSISTENCIES: tuple[str, ...] = get_args(Consistency)


@dataclass(frozen=True, slots=True)
class Workload:
    """The parameters of a run. Times are in seconds, and exactly one of `seconds` and `total` is set. `rate`
    is operations per second across all processes, or None for a closed loop. `clients` and `connections` are
    those of this process, which is number `worker` of `workers` (0 of 1 for the whole run). For `watch`, the
    clients are watchers, `rate` is the single writer's, and `token` is a part of the keys that separates them
    from those of other runs. All keys are below `prefix`. The run ends early after `writes_max` puts."""

    DEFAULT_PREFIX: ClassVar[str] = "bench/"

    operation: Operation
    endpoints: tuple[str, ...]
    protocol: Protocol = "session"
    clients: int = 1
    connections: int = 1
    seconds: float | None = None
    total: int | None = None
    rate: float | None = None
    value_size: int = 256
    key_space: int = 10_000
    distribution: Distribution = "uniform"
    consistency: Consistency = "linearizable"
    read_ratio: float = 0.5
    warmup_s: float = 0.0
    timeout_s: float = 5.0
    seed: int = 1
    worker: int = 0
    workers: int = 1
    token: str = ""
    prefix: str = DEFAULT_PREFIX
    writes_max: int | None = None
    tls: Tls | None = None
    user: str = ""
    password: str = field(default="", repr=False)
    plaintext_networks: str = ""

    def __post_init__(self) -> None:
        assert (self.seconds is None) != (self.total is None), "either seconds or total"
        assert 0 < self.connections <= self.clients, "a connection without a client"

    @property
    def credentials(self) -> Credentials:
        return Credentials(self.tls, self.user, self.password, self.plaintext_networks)

    @property
    def key_prefix(self) -> bytes:
        return self.prefix.encode()

    @property
    def reads_share(self) -> float:
        """The fraction of operations that are reads."""
        return {"put": 0.0, "get": 1.0, "mixed": self.read_ratio, "watch": 0.0}[self.operation]

    def with_default_connections(self, processes: int) -> Workload:
        """Connect each process as a real client would: the library once, etcd's client to every endpoint."""
        per_process = 1 if self.protocol == "session" else len(self.endpoints)
        return replace(self, connections=min(self.clients, processes * per_process))

    def share(self, worker: int, workers: int) -> Workload:
        """Return the share of process number `worker` of `workers`. There must be at least `workers`
        clients."""
        assert self.workers == 1, "shared out already"
        clients = _part(self.clients, worker, workers)
        return replace(
            self,
            clients=clients,
            connections=min(clients, max(1, _part(self.connections, worker, workers))),
            total=None if self.total is None else _part(self.total, worker, workers),
            writes_max=None if self.writes_max is None else _part(self.writes_max, worker, workers),
            seed=self.seed * workers + worker,
            worker=worker,
            workers=workers,
        )

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Workload:
        tls = Tls(**document["tls"]) if document["tls"] else None
        return cls(**{**document, "endpoints": tuple(document["endpoints"]), "tls": tls})


def clients_for_rate(rate: float, timeout_s: float, connections: int) -> int:
    """Return enough clients to keep the rate even if every operation takes until its timeout."""
    return min(math.ceil(1.1 * rate * timeout_s), OPEN_LOOP_CLIENTS_MAX - connections) + connections


def _part(whole: int, index: int, parts: int) -> int:
    """Split `whole` evenly: the parts differ by at most one, and add up to it."""
    return whole // parts + (index < whole % parts)
