"""Serves /metrics, /livez, /readyz and /health over HTTP, as etcd does.

/livez fails if the process should be restarted, and /readyz if it cannot serve right now. Each is a set of
named checks: `?verbose` lists them, `?exclude=NAME` skips one, /readyz/NAME runs one, and a failure always
gives its reason. A program may add its own pages.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final
from urllib.parse import parse_qs

import trio
from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily

from raftd.serving.gateway.encoding import compact
from raftd.serving.gateway.exchange import Exchange, not_found_text
from raftd.serving.periods import next_period_at
from raftd.serving.process.http_server import serve_http
from raftd.serving.process.metrics import gauge, histogram, rendered
from raftd.serving.transport.asgi import Receive, Scope, Send
from raftd.serving.transport.descriptors import Priority
from raftd.serving.transport.grpc_server import serve
from raftd.shared.errors import NO_LEADER, UNAVAILABLE, Status
from raftd.shared.histogram import Histogram
from raftd.shared.limits import CHECK_S
from raftd.shared.settings.hosts import split_address
from raftd.shared.settings.loopback import is_loopback
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import supervise
lazy from raftd.serving.tls.access_control import Guard  # plaintext needs no certificate library

MAX_MONITORING_REQUESTS: Final = 32
"""Concurrent requests; further ones are refused."""
CHECK_TIMEOUT_S: Final = 2.0
"""The timeout of one /livez or /readyz check; a load balancer would rather retry than wait longer."""

Check = Callable[[], Awaitable[str]]
"""Returns why the check fails, or "" if it passes. May raise Status."""

SERIALIZABLE_READ = "serializable_read"
"""The check that /health?serializable=true runs besides those of /livez."""

MONITORING_METHOD: Final = "/etcdserverpb.Maintenance/Status"
"""Permission to call this method also grants access to the monitoring pages."""

_TEXT = "text/plain; charset=utf-8"


@dataclass(frozen=True, slots=True)
class Page:
    """A page served at one path. `headers` are sent in addition to the content type."""

    content_type: str
    body: Callable[[], Awaitable[bytes]]
    headers: Sequence[tuple[bytes, bytes]] = ()
    status: int = 200


class Monitoring:
    """An ASGI application. `live` and `ready` are checks by name. `collect` returns the program's metrics on
    the Trio thread, and `collect_in_thread` those that need disk access. `alarms` returns the names of the
    active alarms; they only affect /health, because the program still serves. `pages` are additional pages by
    path, and `hosts` the names from --host-whitelist."""

    def __init__(
        self,
        live: Mapping[str, Check],
        ready: Mapping[str, Check],
        collect: Callable[[], Iterable[Metric]],
        collect_in_thread: Callable[[], Iterable[Metric]] = lambda: (),
        alarms: Callable[[], Awaitable[Iterable[str]]] | None = None,
        pages: Mapping[str, Page] | None = None,
        hosts: Collection[str] = (),
    ) -> None:
        self._hosts = hosts
        self._checks = {"livez": live, "readyz": ready}
        self._collect = collect
        self._collect_in_thread = collect_in_thread
        self._alarms = alarms
        self._pages = pages or {}
        self._in_flight = 0
        self._render_limiter = trio.CapacityLimiter(1)
        self._lag = Histogram()
        self._health_successes = self._health_failures = 0
        self._check_results: Counter[tuple[str, str, str]] = Counter()

    async def serve(
        self,
        addresses: Sequence[str],
        guard: Guard | None = None,
        *,
        task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve on each "host:port" or URL until cancelled; `task_status` receives the bound addresses. An
        https URL has the TLS and access control of `guard`. The program's own pages are served on loopback
        only. Raises AddressInUse or CannotListen."""
        bound_addresses = []
        async with trio.open_nursery() as nursery:
            for url in addresses:
                scheme, _, address = url.rpartition("://")
                host, _ = split_address(address)
                # An address that is open to anybody needs no protection against DNS rebinding.
                pages, hosts = (self._pages, self._hosts) if is_loopback(host) else ({}, ("*",))
                application = partial(self._respond, pages, hosts)
                if scheme == "https":
                    serve_with_tls = partial(serve, application=application, guard=guard, grace_s=0.0)
                    (port,) = await nursery.start(
                        partial(serve_with_tls, priority=Priority.OPERATIONS), [address], []
                    )
                else:
                    port = await nursery.start(
                        serve_http, application, address, trio.sleep_forever, 0.0, Priority.OPERATIONS
                    )
                bound_addresses.append(f"{host}:{port}")
            task_status.started(bound_addresses)

    async def watch_lag(self) -> None:
        """Measure the event loop's lag for /metrics, until cancelled."""
        await supervise(self._watch_lag)

    async def _watch_lag(self) -> None:
        while True:
            due = next_period_at(CHECK_S)
            await trio.sleep_until(due)
            self._lag.observe(current_time() - due)

    async def health(self, query: bytes) -> tuple[int, str]:
        """Return the HTTP status and body for /health, on any port of a node or proxy. As in etcd, an alarm
        takes precedence over other failures, unless `exclude` names it."""
        parameters = parse_qs(query.decode("latin-1"))
        checks = self._checks["readyz"]
        if parameters.get("serializable", [""])[-1] == "true":
            checks = {
                check_name: checks[check_name]
                for check_name in checks
                if check_name in (*self._checks["livez"], SERIALIZABLE_READ)
            }

        alarms: list[str] = []

        async def read_alarms() -> str:
            raised = await self._alarms() if self._alarms else ()
            alarms.extend(name for name in raised if name not in parameters.get("exclude", ()))
            return ""

        failures = await _run_checks({"alarms": read_alarms, **checks})
        if alarms:
            reason = f"ALARM {alarms[0]}"
        elif any(map(NO_LEADER.matches, failures.values())):
            reason = "RAFT NO LEADER"
        else:
            reason = "; ".join(f"{name}: {failure.text}" for name, failure in failures.items())
        if reason:
            self._health_failures += 1
        else:
            self._health_successes += 1
        body = compact({"health": "false" if reason else "true", "reason": reason})
        return 503 if reason else 200, body

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await self._respond(self._pages, self._hosts, scope, receive, send)

    async def _respond(
        self, pages: Mapping[str, Page], hosts: Collection[str], scope: Scope, receive: Receive, send: Send
    ) -> None:
        exchange = Exchange(scope, receive, send)
        try:
            exchange.admit(MONITORING_METHOD)
            exchange.check_host(hosts)
        except Status as refusal:
            await exchange.fail(refusal)
            return
        page = pages.get(scope["path"])
        self._in_flight += 1
        try:
            status, content_type, body = await self._answer(scope, page)
        finally:
            self._in_flight -= 1
        headers = [(b"content-type", content_type.encode()), (b"x-content-type-options", b"nosniff")]
        if page is not None:
            headers += page.headers
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    async def _answer(self, scope: Scope, page: Page | None) -> tuple[int, str, bytes]:
        if scope["method"] == "OPTIONS":
            return 200, _TEXT, b""  # as on the client port
        if scope["method"] not in ("GET", "HEAD"):
            is_api = scope["path"].startswith("/v3")  # on a 404, the keys page shows where the API is served
            return (404, _TEXT, b"Not Found\n") if is_api else (405, _TEXT, b"Method Not Allowed\n")
        if self._in_flight > MAX_MONITORING_REQUESTS:
            return 503, _TEXT, b"too many requests\n"
        if page is not None:
            return await _render(page)
        path = scope["path"].removeprefix("/")
        if path == "metrics":
            return await self._metrics(scope)
        if path == "health":
            status, text = await self.health(scope["query_string"])
            return status, "application/json", text.encode()
        return await self._answer_checks(scope, path)

    async def _answer_checks(self, scope: Scope, path: str) -> tuple[int, str, bytes]:
        """Answer /livez or /readyz, or one of their checks. Any other path is not found."""
        kind, slash, name = path.partition("/")
        is_single_check = bool(slash)
        query = scope["query_string"]
        checks = self._checks.get(kind, {})
        if is_single_check:
            checks = {name: checks[name]} if name in checks else {}
        if not checks:
            return 404, _TEXT, f"{not_found_text(scope['path'])}\n".encode()
        excluded = () if is_single_check else parse_qs(query.decode("latin-1")).get("exclude", ())
        checks = {check_name: check for check_name, check in checks.items() if check_name not in excluded}
        failures = await _run_checks(checks)
        self._check_results.update(
            (kind, check_name, "error" if check_name in failures else "success") for check_name in checks
        )
        lines = [
            f"[-]{check_name} failed: {failures[check_name].text}"
            if check_name in failures
            else f"[+]{check_name} ok"
            for check_name in checks
        ]
        if failures:
            return 503, _TEXT, "\n".join([*lines, ""]).encode()
        return 200, _TEXT, "\n".join([*(lines if b"verbose" in query else []), "ok", ""]).encode()

    async def _metrics(self, scope: Scope) -> tuple[int, str, bytes]:
        accept = next((value.decode("latin-1") for name, value in scope["headers"] if name == b"accept"), "")
        families = [*self._collect(), *self._own_metrics()]
        body, content_type = await trio.to_thread.run_sync(
            lambda: rendered([*families, *self._collect_in_thread()], accept), limiter=self._render_limiter
        )
        return 200, content_type, body

    def _own_metrics(self) -> Iterator[Metric]:
        about = "How late the event loop runs its timers, which indicates overload."
        yield histogram("raftd_loop_lag_seconds", about, self._lag)
        # These two are gauges only because a counter's name would get the suffix "_total".
        yield gauge(
            "etcd_server_health_success", "Requests for /health that succeeded.", self._health_successes
        )
        yield gauge("etcd_server_health_failures", "Requests for /health that failed.", self._health_failures)
        about = "Checks of /livez and /readyz, by result."
        checks = CounterMetricFamily("etcd_server_healthchecks", about, labels=["type", "name", "status"])
        for labels, count in self._check_results.items():
            checks.add_metric(labels, count)
        yield checks


async def _render(page: Page) -> tuple[int, str, bytes]:
    try:
        return page.status, page.content_type, await page.body()
    except Status as unavailable:
        return 503, _TEXT, f"{unavailable.text}\n".encode()


async def _run_checks(checks: Mapping[str, Check]) -> dict[str, Status]:
    """Run the checks concurrently, and return the reasons of those that fail, in their original order."""
    results: dict[str, Status] = {}

    async def run(name: str, check: Check) -> None:
        results[name] = Status(UNAVAILABLE, f"no answer within {CHECK_TIMEOUT_S:g} s")
        with trio.move_on_after(CHECK_TIMEOUT_S):
            try:
                results[name] = Status(UNAVAILABLE, await check())
            except Status as status:
                results[name] = status

    async with trio.open_nursery() as nursery:
        for name, check in checks.items():
            nursery.start_soon(run, name, check)
    return {name: results[name] for name in checks if results[name].text}
