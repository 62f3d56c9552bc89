"""Probes a workload's endpoints before a run, so that a wrong address or login gives one clear message."""

from dataclasses import dataclass

import trio

from bench.config import PROBE_TIMEOUT_S
from bench.generator.connections import race_of
from bench.generator.keys import key_at
from bench.generator.workload import Workload
from clientctl.arguments.endpoints import parse_endpoint
from clientctl.connection.link import KV, Link
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb.rpc_pb2 import RangeRequest
from raftd.shared.reasons import Reason
from raftd.shared.session.codec import encode_request, read_results_of
from raftd.shared.session.driver import SESSION_STREAM
from raftd.shared.session.messages import Read
from raftd.shared.transport.stream import StreamEnded


class NoServer(Exception):
    """No usable server is available for the run. The text is a one-line message for the user."""


class Denied(NoServer):
    """The user lacks the permission for the workload's keys."""


class IsEtcd(NoServer):
    """A server answers etcd's calls, but the workload's protocol is the session."""


@dataclass(frozen=True, slots=True)
class _Probe:
    """The result of probing one endpoint. `problem` is empty if it is usable."""

    problem: str
    is_fatal: bool = False
    """True if the run must not start, even if other endpoints are usable."""
    is_etcd: bool = False
    is_denied: bool = False


async def check_endpoints(workload: Workload) -> list[str]:
    """Return a warning for each endpoint that is down. Raises NoServer if all of them are, or if any of them
    does not speak the workload's protocol or may not be called in plaintext."""
    probes: dict[str, _Probe] = {}

    async def ask(endpoint: str) -> None:
        probes[endpoint] = await _probe(endpoint, workload)

    async with trio.open_nursery() as nursery:
        for endpoint in workload.endpoints:
            nursery.start_soon(ask, endpoint)
    for probe in probes.values():
        if probe.is_fatal:
            raise (IsEtcd if probe.is_etcd else NoServer)(probe.problem)
    problems = [probe.problem for probe in probes.values() if probe.problem]
    if len(problems) == len(probes):
        is_denied = any(probe.is_denied for probe in probes.values())
        raise (Denied if is_denied else NoServer)("; ".join(problems))
    return problems


async def _probe(endpoint: str, workload: Workload) -> _Probe:
    ask = _probe_session if workload.protocol == "session" else _probe_range
    request = RangeRequest(key=key_at(0, workload.key_prefix), count_only=True)
    with trio.move_on_after(PROBE_TIMEOUT_S):
        try:
            async with workload.credentials.dialling()(parse_endpoint(endpoint)) as channel:
                race_of(workload).enter(channel)
                return await ask(endpoint, channel, request)
        except StreamEnded:
            return _Probe(f"{endpoint} ended the session stream without an answer")
        except Status as status:
            if errors.is_etcd_error(status):
                return _refusal(endpoint, status)
            if status.reason is Reason.CERTIFICATE_REQUIRED:
                return _Probe(f"{endpoint} requires a client certificate; specify --cert and --key")
            return _Probe(
                f"no raftd, proxyd or etcd server at {endpoint}: {status.text}",
                is_fatal=status.reason is Reason.PLAINTEXT_FORBIDDEN,
            )
    return _Probe(f"{endpoint} did not answer within {PROBE_TIMEOUT_S:g} s")


def _refusal(endpoint: str, status: Status) -> _Probe:
    problem = f"{endpoint} cannot serve: {status.text}"
    if errors.PERMISSION_DENIED_ERROR.matches(status):
        return _Probe(
            f"{problem}; choose a --prefix that this user may write to, or a different --user", is_denied=True
        )
    return _Probe(f"{problem}; specify --user NAME" if errors.USER_EMPTY.matches(status) else problem)


async def _probe_session(endpoint: str, channel: Link, request: RangeRequest) -> _Probe:
    """Probe with a read on a session stream. Raises Status, StreamEnded."""
    try:
        async with channel.stream(SESSION_STREAM) as stream:
            await stream.send(encode_request(reads=[Read(1, request.SerializeToString())]))
            answers = await stream.receive_all()
    except Status as status:
        if status.code != errors.UNIMPLEMENTED:
            raise
        # The server has no session stream. A unary read distinguishes etcd from a port that serves no clients
        # at all.
        range_probe = await _probe_range(endpoint, channel, request)
        if range_probe.is_fatal:
            return range_probe
        text = f"{endpoint} does not speak the session protocol (is it etcd?); use --protocol etcd"
        return _Probe(text, is_fatal=True, is_etcd=True)
    for result in read_results_of(answers[0]):
        if result.code != errors.OK:
            return _refusal(endpoint, result.status())
    return _Probe("")


async def _probe_range(endpoint: str, channel: Link, request: RangeRequest) -> _Probe:
    """Probe with a unary read. Raises Status."""
    try:
        await channel.unary(KV["Range"], request)
    except Status as status:
        if status.code != errors.UNIMPLEMENTED:
            raise
        return _Probe(f"{endpoint} does not serve clients (is it a peer address?)", is_fatal=True)
    return _Probe("")
