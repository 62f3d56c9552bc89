"""A control plane at work while cluster members fail: all requested objects must exist in the end.

Deployments are made, scaled and deleted, whole namespaces too; custom resources and leases change.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import trio

from tests.e2e.kubernetes.control_plane import ControlPlane, Refused
from tests.support.waiting import BOUND_S

NAMESPACES = 4
REPLICAS_MAX = 8
DEPLOYMENTS = 6
"""In each namespace at most."""
WIDGETS = 20
LEASES = 30
PAUSE_S = 0.05
LOOK_S = 0.5
SETTLE_S = BOUND_S
DONE_BEFORE = {"POST": (409,), "DELETE": (404, 409)}
"""What a repeated request is told if its first attempt was successful."""
CHECKS = "apiserver_storage_consistency_checks_total"
GROUP = "/apis/example.org/v1/namespaces"
DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "widgets.example.org"},
    "spec": {
        "group": "example.org",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {
                    "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
                },
            }
        ],
    },
}


@dataclass
class Wanted:
    """A namespace as it was asked for."""

    deployments: dict[str, int] = field(default_factory=dict)
    """Replicas by name."""
    widgets: dict[str, int] = field(default_factory=dict)
    """Sizes by name."""


class Trial:
    """`broken` has the answers to requests that a server was serving when it ended, and which were repeated;
    `slowest` the longest request in seconds, and what it was."""

    def __init__(self, plane: ControlPlane, seed: int) -> None:
        self.plane = plane
        self.random = Random(seed)
        self.wanted: dict[str, Wanted] = {}
        self.requests = 0
        self.slowest = (0.0, "")
        self.broken: list[str] = []
        self.deleted: list[str] = []
        self._made = 0
        self._parts: list[str] = []

    async def ask(self, method: str, path: str, body: Any = None) -> Any:
        """Return the answer, or None if an earlier attempt had done what was asked for. Raises Refused."""
        began, attempts = trio.current_time(), 0
        self.requests += 1
        while True:
            attempts += 1
            try:
                answer = await self.plane.ask(method, path, body)
                break
            except Refused as refused:
                if refused.is_broken:
                    self.broken.append(f"{method} {path}: {refused}")
                elif attempts > 1 and refused.status in DONE_BEFORE.get(method, ()):
                    answer = None
                    break
                else:
                    raise
        self.slowest = max(self.slowest, (trio.current_time() - began, f"{method} {path}"))
        return answer

    def note(self, what: str) -> None:
        """Begin a new part of the trial: what is reported until then belongs to the part before."""
        seconds, request = self.slowest
        self._parts.append(
            f"{self.requests:6} requests, {len(self.broken)} broken, slowest {seconds:.2f} s: {request}"
        )
        self._parts.append(what)
        self.slowest = (0.0, "")

    def report(self) -> str:
        return "\n".join(self._parts)

    async def prepare(self) -> None:
        await self.ask("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION)
        with trio.fail_after(BOUND_S):
            while True:  # it is served a moment later
                try:
                    await self.plane.ask("GET", "/apis/example.org/v1/widgets")
                    break
                except Refused:
                    await trio.sleep(PAUSE_S)
        for number in range(LEASES):
            lease = {"metadata": {"name": f"node-{number}"}, "spec": {"holderIdentity": "0"}}
            await self.ask("POST", "/apis/coordination.k8s.io/v1/namespaces/default/leases", lease)

    async def work(self) -> None:
        """Change something all the time, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._forever, self._change_deployments)
            nursery.start_soon(self._forever, self._change_widgets)
            nursery.start_soon(self._forever, self._renew)

    async def _forever(self, change: Callable[[], Awaitable[None]]) -> None:
        while True:
            with trio.CancelScope(shield=True):  # what is asked for is known
                await change()
            await trio.sleep(PAUSE_S)

    async def _change_deployments(self) -> None:
        random = self.random
        if len(self.wanted) < NAMESPACES:
            self._made += 1
            name = f"space-{self._made}"
            await self.ask("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
            self.wanted[name] = Wanted()
            return
        name = random.choice(list(self.wanted))
        wanted, path = self.wanted[name], f"/apis/apps/v1/namespaces/{name}/deployments"
        chance = random.random()
        if chance < 0.02:
            del self.wanted[name]
            self.deleted.append(name)
            await self.ask("DELETE", f"/api/v1/namespaces/{name}")
        elif len(wanted.deployments) < DEPLOYMENTS:
            self._made += 1
            deployment, replicas = f"d-{self._made}", random.randint(0, REPLICAS_MAX)
            await self.ask("POST", path, _deployment(deployment, replicas))
            wanted.deployments[deployment] = replicas
        elif chance < 0.2:
            deployment = random.choice(list(wanted.deployments))
            await self.ask("DELETE", f"{path}/{deployment}")
            del wanted.deployments[deployment]
        else:
            deployment, replicas = random.choice(list(wanted.deployments)), random.randint(0, REPLICAS_MAX)
            await self.ask("PATCH", f"{path}/{deployment}", {"spec": {"replicas": replicas}})
            wanted.deployments[deployment] = replicas

    async def _change_widgets(self) -> None:
        if not self.wanted:
            return
        name = self.random.choice(list(self.wanted))
        widgets, path = self.wanted[name].widgets, f"{GROUP}/{name}/widgets"
        widget, size = f"w-{self.random.randrange(WIDGETS)}", self.random.randrange(1000)
        if widget not in widgets:
            body = {
                "apiVersion": "example.org/v1",
                "kind": "Widget",
                "metadata": {"name": widget},
                "size": size,
            }
            await self._unless_deleted(name, "POST", path, body)
            widgets[widget] = size
        elif size % 4:
            await self._unless_deleted(name, "PATCH", f"{path}/{widget}", {"size": size})
            widgets[widget] = size
        else:
            await self._unless_deleted(name, "DELETE", f"{path}/{widget}")
            del widgets[widget]

    async def _unless_deleted(self, namespace: str, *request: Any) -> None:
        """Another task may delete the namespace meanwhile."""
        try:
            await self.ask(*request)
        except Refused:
            if namespace in self.wanted:
                raise

    async def _renew(self) -> None:
        path = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
        number = self.random.randrange(LEASES)
        await self.ask("PATCH", f"{path}/node-{number}", {"spec": {"holderIdentity": str(self.requests)}})

    async def until_all_is_there(self) -> None:
        """Wait until the controllers have brought about what was asked for. Raises AssertionError, which says
        what is not."""
        differences: list[str] = []
        with trio.move_on_after(SETTLE_S):
            while differences := await self._differences():  # noqa: ASYNC110 - controllers tell nobody
                await trio.sleep(LOOK_S)
        assert not differences, differences

    async def assert_caches_are_right(self) -> None:
        """The API server compares its caches with the store by itself, and counts what it finds."""
        counts = [
            float(line.rpartition(" ")[2])
            for line in (await self.plane.ask("GET", "/metrics")).splitlines()
            if line.startswith(CHECKS) and 'status="failure"' in line
        ]
        assert sum(counts) == 0

    async def _differences(self) -> list[str]:
        found = []
        spaces = {
            it["metadata"]["name"] for it in (await self.plane.ask("GET", "/api/v1/namespaces"))["items"]
        }
        found += [f"{name} is still there" for name in self.deleted if name in spaces]
        pods = (await self.plane.ask("GET", "/api/v1/pods"))["items"]
        widgets = (await self.plane.ask("GET", "/apis/example.org/v1/widgets"))["items"]
        sizes = {(it["metadata"]["namespace"], it["metadata"]["name"]): it["size"] for it in widgets}
        counts: dict[tuple[str, str], int] = {}
        for pod in pods:
            place = pod["metadata"]["namespace"], pod["metadata"]["labels"]["app"]
            counts[place] = counts.get(place, 0) + 1
        wanted = {
            (name, it): n for name, all_ in self.wanted.items() for it, n in all_.deployments.items() if n
        }
        if counts != wanted:
            found.append(f"pods: {counts}, wanted {wanted}")
        wanted = {(name, it): size for name, all_ in self.wanted.items() for it, size in all_.widgets.items()}
        if sizes != wanted:
            found.append(f"widgets: {sizes}, wanted {wanted}")
        return found


def _deployment(name: str, replicas: int) -> Any:
    labels = {"app": name}
    container = {"name": "c", "image": "example.org/none"}
    return {
        "metadata": {"name": name},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        },
    }
