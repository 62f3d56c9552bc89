"""The main sequence of a proxyd process: opens its ports, serves, and shuts down gracefully."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from typing import Final

import structlog
import trio

from proxyd.cluster.dial import Channel
from proxyd.cluster.leader_table import LeaderTable
from proxyd.cluster.leader_watch import Successor
from proxyd.monitoring import ProxyMonitoring
from proxyd.options import ProxyConfiguration
from proxyd.proxy import Proxy
from proxyd.security import Security
from proxyd.services.usage import Reporter
from proxyd.siblings.directory import Siblings
from proxyd.siblings.spreading import keep_spread
from proxyd.user_proxies import UserProxies
from raftd.serving.admission.admission import FairAdmission
from raftd.serving.events import any_of
from raftd.serving.gateway.application import Gateway
from raftd.serving.gateway.client_port import ClientPort
from raftd.serving.gateway.routes import routes
from raftd.serving.process import daemon
from raftd.serving.process.http_server import serve_http
from raftd.serving.transport.balancer import Balancer
from raftd.serving.transport.grpc_server import serve
from raftd.serving.usage.registry import Clients
from raftd.shared.limits import LARGE_MESSAGE_BYTES_MAX
from raftd.shared.settings.hosts import join_address, split_address
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.containment import start_supervised

SHUTDOWN_STREAMS_S: Final = 1.2
"""At shutdown, the time for the pending operations of relayed streams."""
SHUTDOWN_DRAIN_S: Final = 2.5
"""At shutdown, the time that unary calls get after the streams have ended. With `SHUTDOWN_STEP_S`, the sum
must stay below the daemon's 5 s."""


async def run(
    configuration: ProxyConfiguration,
    process: daemon.Daemon,
    *,
    task_status: trio.TaskStatus[int] = trio.TASK_STATUS_IGNORED,
) -> int:
    """Serve until asked to stop; `task_status` is given the port. Raises OSError if it cannot listen, and
    CertificateRefused."""
    security = await trio.to_thread.run_sync(Security, configuration)
    security.clients.warn_if_unrestricted()
    process.on_reload.append(security.reload)
    port, successor = await _serve(configuration, process, security, None, task_status.started)
    host, _ = split_address(configuration.listen_addr)
    configuration = replace(configuration, listen_addr=join_address(host, port))
    while not process.shutdown_requested.is_set():
        structlog.get_logger().warning("the cluster was replaced by another one: restarting with the new one")
        _, successor = await _serve(configuration, process, security, successor, lambda port: None)
    return daemon.EXIT_OK


def _build_proxy(
    configuration: ProxyConfiguration,
    security: Security,
    log: structlog.stdlib.BoundLogger,
    successor: Successor | None,
) -> tuple[Proxy, UserProxies]:
    def dial(address: str) -> AbstractAsyncContextManager[Channel]:
        return security.dial(address, table.cluster_id)

    table = LeaderTable(read_from=configuration.read_from, endpoints=configuration.addresses)
    if successor is not None:  # a new table might see a stale node of the former cluster first
        address, update, previous = successor
        table.start_from_successor(previous, address, update, current_time())
    security.clients.has_users = lambda: table.has_users
    clients = Clients(configuration.slow_request_s, configuration.audit_log)
    proxy = Proxy(
        configuration.addresses,
        dial,
        log,
        security,
        notify_s=configuration.notify_s,
        admission=FairAdmission(clients),
        table=table,
        siblings=Siblings(configuration.siblings_dir),
        balancer=Balancer(configuration.proxy_protocol_networks),
    )
    users = UserProxies(proxy)
    clients.user_of = users.user_name
    return proxy, users


async def _serve(
    configuration: ProxyConfiguration,
    process: daemon.Daemon,
    security: Security,
    successor: Successor | None,
    started: Callable[[int], None],
) -> tuple[int, Successor | None]:
    """Serve one cluster until asked to stop, or until another cluster replaces it. In that case all cached
    state is invalid and clients must reconnect. Return the port, and the successor for the next call."""
    log = structlog.get_logger()
    proxy, users = _build_proxy(configuration, security, log, successor)
    services = users.services()
    stopping, streams_max = process.shutdown_requested.is_set, configuration.max_concurrent_streams
    proxy_monitoring = ProxyMonitoring(proxy, lambda: process.why_not_alive(), stopping, configuration)
    monitoring = proxy_monitoring.pages
    traffic = proxy.admission.traffic
    gateway = Gateway(routes(services), monitoring.health, configuration.allowed_hosts, streams_max, traffic)
    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as serving:
            bind = partial(
                serve,
                application=ClientPort(gateway, monitoring),
                guard=security.clients,
                grace_s=SHUTDOWN_DRAIN_S,
                receive_bytes=LARGE_MESSAGE_BYTES_MAX,
                streams_max=streams_max,
                traffic=traffic,
                admission=proxy.admission,
                balancer=proxy.balancer,
            )
            (port,) = await serving.start(bind, [configuration.listen_addr], services)
            host, _ = split_address(configuration.listen_addr)
            address = proxy.siblings.own_address = join_address(host, port)
            log.info("serving", clients=address, endpoints=",".join(configuration.endpoints))
            if configuration.siblings_dir is not None:
                await _join_siblings(serving, proxy)
            if configuration.listen_http_addr:
                await _serve_json(serving, configuration.listen_http_addr, gateway, proxy, security, process)
            if urls := configuration.listen_metrics_urls:
                log.info("serving metrics", on=await nursery.start(monitoring.serve, urls, security.clients))
            nursery.start_soon(monitoring.watch_lag)
            nursery.start_soon(security.run)
            nursery.start_soon(proxy.run)
            nursery.start_soon(users.run)
            usage = Reporter(proxy.admission, proxy.endpoints, address)
            start_supervised(nursery, proxy.admission.run, usage.run, partial(_report_status, proxy, process))
            process.ready()
            started(port)
            await any_of(process.shutdown_requested, proxy.endpoints.is_replaced)
            await _end_streams(users, proxy.endpoints.successor)
            gateway.stop(SHUTDOWN_DRAIN_S)
            serving.cancel_scope.cancel()  # lets unary calls finish
        if process.shutdown_requested.is_set():
            await users.close()
        nursery.cancel_scope.cancel()
    return int(port), proxy.endpoints.successor


async def _join_siblings(serving: trio.Nursery, proxy: Proxy) -> None:
    await serving.start(proxy.siblings.serve, proxy.sibling_services())
    start_supervised(serving, partial(keep_spread, proxy.siblings, proxy.balancer, proxy.end_session_streams))


async def _serve_json(
    serving: trio.Nursery,
    address: str,
    gateway: Gateway,
    proxy: Proxy,
    security: Security,
    process: daemon.Daemon,
) -> None:
    """Start to serve the JSON API on a port of its own."""
    bind = partial(serve_http, admission=proxy.admission, admits=security.plaintext_clients.admits_address)
    port = await serving.start(bind, gateway, address, process.shutdown_requested.wait, SHUTDOWN_STREAMS_S)
    host, _ = split_address(address)
    structlog.get_logger().info("serving JSON", clients=f"http://{join_address(host, port)}")


async def _end_streams(users: UserProxies, successor: Successor | None) -> None:
    """Let the clients' streams finish or, if the cluster was replaced, cancel the watches that cannot resume
    in its successor."""
    with trio.move_on_after(SHUTDOWN_STREAMS_S):
        await (users.drain() if successor is None else users.cancel_forked_watches(successor.update))


async def _report_status(proxy: Proxy, process: daemon.Daemon) -> None:
    """Keep the line shown by `systemctl status` up to date."""
    while True:
        leader = proxy.table.leader
        leads = "no leader" if leader is None else f"leader {proxy.table.name_of(leader.member_id)}"
        process.status(f"{leads}, {len(proxy.endpoints.links)} nodes")
        await proxy.table.wait_change()
