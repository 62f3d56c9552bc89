"""Builds what a node serves: the services of its client port and its peer port, and its metrics."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio

from raftd.backup.restore import restored_from
from raftd.duties.quota import Quota
from raftd.lifecycle.assembly.core import Core
from raftd.lifecycle.assembly.duties import Duties
from raftd.monitoring.metrics import NodeMetrics
from raftd.security import Security
from raftd.services.admin.alarm import AlarmCalls
from raftd.services.admin.cluster import Cluster
from raftd.services.admin.maintenance import Maintenance
from raftd.services.admin.usage import Usage
from raftd.services.auth.authentication import Authenticator
from raftd.services.auth.service import Auth
from raftd.services.auth.token_renewals import TokenRenewals
from raftd.services.auth.tokens import Lifetime
from raftd.services.backend import NodeBackend
from raftd.services.leader_table import LeaderTable
from raftd.services.locks.election import Election
from raftd.services.locks.lock import Lock
from raftd.services.locks.wait_queue import KeyQueues
from raftd.services.peer import MemberParts
from raftd.services.redirects import Redirector
from raftd.services.session_stream import SessionStreams
from raftd.services.session_writes import SessionWrites
from raftd.services.unary import Unary
from raftd.services.unary_gets import UnaryGets
from raftd.services.watch import Watch
from raftd.serving.frontend.backup_age import BackupAge
from raftd.serving.frontend.health import Health
from raftd.serving.frontend.kv import KV
from raftd.serving.frontend.leader_gate import LeaderGate
from raftd.serving.frontend.lease import Lease
from raftd.serving.frontend.reflection import with_reflection
from raftd.serving.frontend.send_pacing import SendPacing
from raftd.serving.transport.service import Service
from raftd.shared import limits


class Services(NamedTuple):
    """`tasks` must be running while the services are served."""

    for_clients: list[Service]
    for_peers: MemberParts
    metrics: NodeMetrics
    members: Cluster
    watch: Watch
    auth: Auth
    tasks: list[Callable[[], Awaitable[None]]]


class _Calls(NamedTuple):
    """The parts through which clients' reads and writes pass, and which the services share."""

    streams: SessionStreams
    session_writes: SessionWrites
    gets: UnaryGets
    unary: Unary


def build_services(core: Core, duties: Duties, security: Security) -> Services:
    configuration = core.configuration
    node = core.node
    headers = core.headers
    clients = core.admission.clients
    calls = _build_calls(core, duties)
    token_renewals = TokenRenewals(node, calls.unary, Lifetime(configuration.token_ttl_s))
    authenticator = Authenticator(
        node, core.state_machine, calls.unary, token_renewals, clients.forget_callers
    )
    clients.user_of = authenticator.user_name
    pacing = SendPacing(limits.WATCH_SENDS_PER_TURN, trio.lowlevel.checkpoint)
    watch = _build_watch(core, duties, pacing)
    members = Cluster(node, core.membership, core.links, duties.changes, core.writes, headers)
    auth = Auth(node, authenticator, calls.unary, token_renewals, headers)
    gate = LeaderGate(node)
    redirector = Redirector(node, watch)
    unguarded = [
        *_data_services(core, duties, calls),
        watch.service(),
        members.service(),
        *_operator_services(core, duties, calls.unary, security),
        auth.service(),
    ]
    guarded = [
        service.wrapped(authenticator.guarded).wrapped(gate.guarded).wrapped(redirector.guarded)
        for service in unguarded
    ]
    health = Health(node, guarded, lambda: node.is_leaving or node.is_out_of_rotation)
    return Services(
        for_clients=with_reflection([*guarded, health.service()]),
        for_peers=MemberParts(
            links=core.links,
            leases=duties.leases,
            copies=duties.copies,
            cluster=members,
            alarms=duties.alarms,
            comparison=duties.comparison,
            sessions=calls.streams,
            reclamation=duties.reclamation,
        ),
        metrics=_build_metrics(core, duties, security),
        members=members,
        watch=watch,
        auth=auth,
        tasks=[
            pacing.run,
            calls.session_writes.run,
            calls.gets.run,
            token_renewals.run,
            redirector.run,
            gate.run,
        ],
    )


def _build_calls(core: Core, duties: Duties) -> _Calls:
    node, writes, headers = core.node, core.writes, core.headers
    quota = Quota(node, core.store, duties.alarms)
    streams = SessionStreams(
        node=node,
        writes=writes,
        state_machine=core.state_machine,
        headers=headers,
        membership=core.membership,
        quota=quota,
        compactor=duties.compactor,
        links=core.links,
    )
    session_writes = SessionWrites(
        node=node, links=core.links, writes=writes, streams=streams, headers=headers
    )
    gets = UnaryGets(
        node=node,
        writes=writes,
        headers=headers,
        quorum_round_trip_s=core.quorum_round_trip_s,
    )
    return _Calls(streams, session_writes, gets, Unary(node, writes, session_writes, headers))


def _build_watch(core: Core, duties: Duties, pacing: SendPacing) -> Watch:
    return Watch(
        node=core.node,
        publisher=duties.publisher,
        pacing=pacing,
        headers=core.headers,
        election_timeout_ms=core.configuration.election_timeout_ms,
        is_restored=bool(core.lineage.ancestors or restored_from(core.store)),
        progress_s=core.configuration.watch_progress_s,
    )


def _data_services(core: Core, duties: Duties, calls: _Calls) -> list[Service]:
    backend = NodeBackend(
        node=core.node,
        unary=calls.unary,
        writes=core.writes,
        session_writes=calls.session_writes,
        gets=calls.gets,
        renewals=duties.renewals,
        ttl_queries=duties.ttl_queries,
        headers=core.headers,
        reclamation=duties.reclamation,
    )
    queues = KeyQueues(calls.unary, core.state_machine, duties.publisher)
    return [
        KV(backend).service(),
        Lease(backend, core.node, lambda: core.configuration.election_timeout_ms / 1000).service(),
        Lock(queues).service(),
        Election(queues).service(),
        calls.streams.service(),
    ]


def _operator_services(core: Core, duties: Duties, unary: Unary, security: Security) -> list[Service]:
    node = core.node
    backup_age = BackupAge()
    alarms = AlarmCalls(
        alarms=duties.alarms,
        links=core.links,
        membership=core.membership,
        writes=core.writes,
        own_id=node.node_id,
    )
    table = LeaderTable(
        node=node,
        membership=core.membership,
        lineage=core.lineage,
        election_timeout_ms=core.configuration.election_timeout_ms,
        counters=partial(_counters, core, security),
        alarms=alarms.reported,
        quorum_round_trip_s=core.quorum_round_trip_s,
        certificates=security,
        backup_age=backup_age,
        node_report=duties.reporter.report,
        broken_paths=core.links.broken_paths,
    )
    maintenance = Maintenance(
        node=node,
        writes=core.writes,
        unary=unary,
        state_machine=core.state_machine,
        headers=core.headers,
        store=core.store,
        alarms=alarms,
        defragment=duties.reclamation.defragment,
        warnings=security.warnings,
    )
    usage = Usage(core.admission, unary, core.state_machine, backup_age, duties.reclamation)
    return [table.service(), usage.service(), maintenance.service()]


def _counters(core: Core, security: Security) -> dict[str, int]:
    return {
        "reads_served": core.node.reads.served,
        **{f"raft_{reason}": count for reason, count in core.node.raft_status().ignored_messages.items()},
        **core.links.counters,
        **security.counters(),
    }


def _build_metrics(core: Core, duties: Duties, security: Security) -> NodeMetrics:
    return NodeMetrics(
        node=core.node,
        store=core.store,
        links=core.links,
        hub=duties.publisher.hub,
        security=security,
        membership=core.membership,
        fetcher=duties.fetcher,
        alarms=duties.alarms,
        admission=core.admission,
        copies=duties.copies,
        slow_work=core.slow_work,
    )
