"""The node's end of the session stream: batches of numbered commands and reads come in, and results go out.

A node that is not the leader, or loses leadership, replies `not_leader`. The client retries its pending
commands at the leader with the same sequence numbers. For a client that cannot reach the leader, a follower
relays them (`RelayedStream`).
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

import trio

from raftd import config
from raftd.duties.compactor import Compactor
from raftd.duties.quota import WRITE_OVERHEAD_BYTES, Quota
from raftd.kv import StateMachine
from raftd.kv.limits import Limits
from raftd.kv.schema.log_entry import Group, GroupResults, Written
from raftd.kv.schema.tables import Reader
from raftd.kv.schema.write_set import ResultFields
from raftd.node.membership import Membership
from raftd.node.node import Node
from raftd.node.proposals import Refusal, Submission, in_entries
from raftd.node.read import Budget, Read, Replies
from raftd.peers.links import PeerLinks
from raftd.services.leader_link import OWN_SESSIONS, LeaderLink
from raftd.services.reads import range_read, txn_read
from raftd.services.replay_wait import until_replayed
from raftd.services.request_decoding import (
    Get,
    ReadGroup,
    check_batch,
    costs_of,
    plain_gets,
    split_allowed,
    without_changes,
    without_new_data,
)
from raftd.services.response_header import Headers
from raftd.services.writes import Writes
from raftd.serving.admission.admission import client_of
from raftd.serving.frontend.parsing import is_slow_to_check, off_trio_if_large, parse
from raftd.serving.frontend.relayed_commands import RelayedCommands
from raftd.serving.frontend.session_stream import SessionFrontend
from raftd.serving.transport.service import Service
from raftd.shared.budgets import OPERATIONS
from raftd.shared.errors import COMPACTED, NO_SPACE, OK, PERMISSION_DENIED_ERROR, TOO_MANY_REQUESTS, Status
from raftd.shared.http2.chunks import Serialized
from raftd.shared.limits import ATTEMPT_S
from raftd.shared.lineage import check_lineage
from raftd.shared.metadata import RELAY_COMMANDS, SMALL_REPLIES
from raftd.shared.pb import rpc_pb2, session_pb2
from raftd.shared.session.codec import batches_of
from raftd.shared.session.commands import Results
from raftd.shared.session.fast_codec import NodeFields, header_only, named
from raftd.shared.session.messages import Batch, Kind, Outcome, ReadResult, Result, failure_fields
from raftd.shared.session.messages import Read as ReadRequest
from raftd.shared.tasks.clock import current_time
from raftd.shared.tasks.waiters import Waiters
from raftd.shared.transport.call import Call
from raftd.shared.transport.stream import ServedStream, ends_its_call

_OnAnswer = Callable[[GroupResults | Refusal], None]
_AUTH: Final = int(Kind.AUTH)
_COMPACT: Final = int(Kind.COMPACT)
READS_PER_STREAM_MAX: Final = OPERATIONS // 4
"""With this many reads pending, a session stream is not read."""
RELAYED_BYTES_MAX: Final = 4 * config.MAX_ENTRY_BYTES
"""With this many bytes of relayed commands pending, a session stream is not read either."""


class SessionStreams:
    """Handler of raftd.session.Session."""

    def __init__(
        self,
        node: Node,
        writes: Writes,
        state_machine: StateMachine,
        headers: Headers,
        membership: Membership,
        quota: Quota | None = None,
        compactor: Compactor | None = None,
        links: PeerLinks | None = None,
    ) -> None:
        self._links = links
        self.quota = quota
        self.compactor = compactor
        self.node = node
        self.writes = writes
        self.state_machine = state_machine
        self.headers = headers
        self._membership = membership

    def client_urls(self, member_id: int) -> Sequence[str]:
        """Return a member's client URLs; empty for an unknown member."""
        member = self._membership.cluster.member(member_id)
        return () if member is None else member.client_urls

    def service(self) -> Service:
        return Service(session_pb2.DESCRIPTOR.services_by_name["Session"], {"Stream": self.stream})

    async def stream(self, call: Call) -> None:
        check_lineage(call.metadata, self.headers.cluster_id)
        links = self._links
        if call.metadata.get(RELAY_COMMANDS) == "true" and links is not None:
            await RelayedStream(self, call, LeaderLink(self.node, links, self.member_stream, {})).serve()
        else:
            await SessionStream(self, call).serve()

    async def member_stream(self, call: Call) -> None:
        """Serve the stream of a member, which may be this node itself."""
        await MemberStream(self, call).serve()


class SessionStream(SessionFrontend):
    """One client's stream.

    `_epoch` increases whenever the pending commands are given up. Results from an earlier epoch are dropped.
    """

    def __init__(self, service: SessionStreams, stream: ServedStream) -> None:
        super().__init__(stream)
        self._service = service
        self._node = service.node
        self._user = stream.user
        self._wants_small_replies = stream.metadata.get(SMALL_REPLIES) == "true"
        self._is_send_scheduled = False
        """True if the node will call `_on_turn_ended` when its current turn has delivered its results."""
        self._epoch = 0
        self._pending_submissions = 0
        self._has_redirected = False
        """True once the client has been sent to the leader. No further command is accepted, because the
        client would not wait for its result."""
        self._running_reads: set[Read[Any]] = set()
        self._pending_read_requests = 0
        """The number of requests in `_running_reads`, where one `Read` may answer many gets."""
        self._are_reads_paused = False
        """True while reads are paused because the client has not consumed earlier replies (backpressure)."""

    async def serve(self) -> None:
        """Serve until the client closes its side. Commands and reads that are still pending get no reply."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._replies.run)
                self._start_tasks(nursery)
                await self._receive()
                nursery.cancel_scope.cancel()
        finally:
            for read in self._running_reads:
                read.is_abandoned = True
            self._epoch += 1
            self._replies.drop()

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._watch_leadership)

    # Requests.

    def _read_capacity(self) -> int:
        return READS_PER_STREAM_MAX - self._pending_read_requests

    def _start_commands(self, batch: Batch) -> None:
        """Validate a batch and submit it.

        The batch has to wait if a transaction is too large to validate on the event loop, during an alarm or
        a write stall, and if the quota must be measured first. Its submission then becomes the stream's slow
        step, so that later batches cannot overtake it.
        """
        # Only for transactions does the validation time grow with the size.
        is_large = Kind.TXN in batch.kinds and any(map(is_slow_to_check, batch.requests))
        if self._has_redirected or not self._node.is_leader:
            self._redirect_to_leader()
        elif (
            is_large
            or self._has_alarm()
            or self._node.gates.write_stall is not None
            or not self._take_quota(batch)
        ):
            self._slow_step = partial(self._check_and_submit, batch)
        else:
            self._submit(self._reply_to_refused(*self._check(batch, self._service.writes.limits)))

    async def _check_and_submit(self, batch: Batch) -> None:
        """Do what `_start_commands` could not do without waiting.

        The alarms are read after the waits, because a write stall may end in one. Nothing is awaited between
        `Quota.admit` and `_submit`, so that the quota's next measurement counts these commands.
        """
        if self._node.gates.write_stall is not None:
            await self._node.gates.write_stall.wait()
        limits = self._service.writes.limits
        group = self._reply_to_refused(*await off_trio_if_large(batch.requests, self._check, batch, limits))
        quota = self._service.quota
        if self._has_alarm():
            group = await self._apply_alarms(group)
        elif quota is not None and quota.is_near:
            fits = await quota.admit(await off_trio_if_large(group.requests, costs_of, group))
            group = self._reply_to_refused(*split_allowed(group, fits, NO_SPACE))
        self._submit(group)

    def _check(self, batch: Batch, limits: Limits) -> tuple[Group, Sequence[Result]]:
        return check_batch(batch, limits)

    def _take_quota(self, batch: Batch) -> bool:
        """Charge a batch to the quota and return True, if it certainly fits without a new measurement."""
        quota = self._service.quota
        if quota is None or not quota.is_near:
            return True
        return quota.take(sum([WRITE_OVERHEAD_BYTES + len(request) for request in batch.requests]))

    def _has_alarm(self) -> bool:
        return self._node.gates.lacks_space or self._node.gates.is_corrupt

    def _reply_to_refused(self, group: Group, refused: Sequence[Result]) -> Group:
        """Send the results of the commands that a check has refused, and return the group of the others."""
        if refused:
            self._reply(refused)
        return group

    async def _apply_alarms(self, group: Group) -> Group:
        """Return the commands that the active alarms permit, and refuse the rest."""
        select = without_changes if self._node.gates.is_corrupt else without_new_data
        return self._reply_to_refused(*await off_trio_if_large(group.requests, select, group))

    def _submit(self, group: Group) -> None:
        """Submit commands, split as needed to fit the limits of a log entry."""
        if not group.kinds:
            return
        for part, size_bytes in in_entries(group):
            self._pending_submissions += 1
            self._node.submit(Submission(part, size_bytes, self._callback_for(part), self._user_of(group)))

    def _callback_for(self, group: Group) -> _OnAnswer:
        return partial(self._on_answer, self._epoch, group)

    def _user_of(self, group: Group) -> str:
        return self._user

    def _node_fields(self) -> NodeFields | None:
        return self._service.headers.fields

    def _registered_prefix(self, group: Group) -> bytes:
        """If a group registers a session, return the field that names the cluster's lineage in the reply;
        otherwise nothing."""
        if set(group.kinds) != {Kind.REGISTER}:
            return b""
        return session_pb2.Registered(cluster_id=self._service.headers.cluster_id).SerializeToString()

    def _start_reads(self, reads: Sequence[ReadRequest]) -> None:
        gets, others = plain_gets(reads)
        if self._needs_replay(gets, others) or any(is_slow_to_check(read.request) for read in others):
            self._slow_step = partial(self._check_and_submit_reads, gets, others)
        else:
            self._submit_reads(gets, others, self._decode_reads(others, self._service.writes.limits))

    def _needs_replay(self, gets: Mapping[ReadGroup, Sequence[Get]], others: Sequence[ReadRequest]) -> bool:
        """True if one of the reads might show an older state than this node had before its restart."""
        return self._node.replay.is_pending and (
            bool(others) or any(serializable for serializable, _, _ in gets)
        )

    async def _check_and_submit_reads(
        self, gets: Mapping[ReadGroup, Sequence[Get]], others: Sequence[ReadRequest]
    ) -> None:
        await until_replayed(self._node, current_time() + ATTEMPT_S)
        limits = self._service.writes.limits
        self._submit_reads(gets, others, await trio.to_thread.run_sync(self._decode_reads, others, limits))

    def _decode_reads(
        self, requests: Sequence[ReadRequest], limits: Limits
    ) -> list[Read[Serialized] | Status]:
        """Return the `Read` or the error for each request. Thread-safe."""
        machine, refuses_large = self._service.state_machine, self._wants_small_replies
        decoded: list[Read[Serialized] | Status] = []
        for request in requests:
            try:
                if request.txn:
                    txn = parse(rpc_pb2.TxnRequest, request.request)
                    read = txn_read(machine, txn, self._user, limits, refuses_large=refuses_large)
                    read.origin = client_of(self._stream).name, "Txn", txn
                else:
                    range_request = parse(rpc_pb2.RangeRequest, request.request)
                    read = range_read(machine, range_request, self._user, refuses_large=refuses_large)
                    read.origin = client_of(self._stream).name, "Range", range_request
                decoded.append(read)
            except Status as refused:
                decoded.append(refused)
        return decoded

    def _submit_reads(
        self,
        gets: Mapping[ReadGroup, Sequence[Get]],
        others: Sequence[ReadRequest],
        decoded: Sequence[Read[Serialized] | Status],
    ) -> None:
        """Submit a message's reads: its plain gets, and the `others`, for each of which `decoded` has the
        `Read` or the error."""
        reads: list[Read[Any]] = list(self._batch_gets(gets))
        for (read_id, _, _, min_revision, remaining_ms, client), read in zip(others, decoded, strict=True):
            if isinstance(read, Status):
                self._replies.add_read_results([ReadResult(read_id, *failure_fields(read))])
                self._send_after_turn()
                continue
            read.deadline = self._deadline(remaining_ms)
            read.min_revision = min_revision
            read.has_capacity = self._has_capacity_for_reads
            read.client = self, client
            read.done = partial(self._on_single_read, read_id, read)
            reads.append(read)
        self._running_reads.update(reads)
        self._pending_read_requests += sum([read.count for read in reads])
        self._node.read(*reads)

    def _batch_gets(self, gets: Mapping[ReadGroup, Sequence[Get]]) -> Iterator[Read[Replies]]:
        """Batch gets into few `Read`s, so that each get costs little more than its key and reply. A batch
        uses its latest deadline; each caller enforces its own."""
        for (is_serializable, min_revision, client), group in gets.items():
            for first in range(0, len(group), config.GETS_PER_BATCH):
                ids, keys, remaining_ms = zip(*group[first : first + config.GETS_PER_BATCH], strict=True)
                read = Read(
                    partial(self._get_all, keys),
                    count=len(keys),
                    linearizable=not is_serializable,
                    has_capacity=self._has_capacity_for_reads,
                    client=(self, client),
                    min_revision=min_revision,
                    deadline=self._deadline(max(remaining_ms) if all(remaining_ms) else 0),
                )
                read.done = partial(self._on_reads, ids, read)
                yield read

    def _get_all(self, keys: Sequence[bytes], reader: Reader, budget: Budget) -> Replies:
        return self._service.state_machine.get_all(reader, keys, self._user)

    def _deadline(self, remaining_ms: int) -> float:
        caller_s = remaining_ms / 1000 if remaining_ms else math.inf
        return self._service.writes.deadline(current_time() + caller_s)

    # Results. The state machine's replies lack this node's header fields, which are added here.

    @ends_its_call
    def _on_answer(self, epoch: int, group: Group, answer: GroupResults | Refusal) -> None:
        """Queue the replies to a group that was submitted in `epoch`. The node answers in one of three ways:

        - `Written`: all commands were puts, and succeeded. They stay in this compact form on the wire.
        - `Refusal`: no command was done.
        - One result for each command, in any other case.
        """
        if epoch != self._epoch:
            return
        self._pending_submissions -= 1
        if isinstance(answer, Written):
            if (fields := self._node_fields()) is not None:
                answer = Written(answer.session, answer.sequences, answer.first_revision, fields.serialized)
            self._replies.add_written(answer)
            self._send_after_turn()
        elif isinstance(answer, Refusal):
            self._on_refusal(group, answer)
        else:
            self._reply(self._complete_results(group, answer))

    def _on_refusal(self, group: Group, refusal: Refusal) -> None:
        """Tell the client that a group was not done. Overload concerns only this group. Any other refusal
        means that this node has lost its leadership, so the client is sent to the leader with all its pending
        commands."""
        if refusal is Refusal.OVERLOADED:
            code, text = TOO_MANY_REQUESTS
            self._reply(
                [
                    Result(group.session, sequence, code, text, outcome=Outcome.NOT_DONE)
                    for sequence in group.sequences
                ]
            )
        else:
            self._redirect_to_leader()

    def _complete_results(self, group: Group, results: Sequence[ResultFields]) -> list[Result]:
        """Return results as the client gets them: with this node's header fields in each successful one."""
        if _COMPACT in group.kinds:
            results = [
                self._accept_if_preempted(group, position, result) for position, result in enumerate(results)
            ]
        if not group.session:
            prefix = self._registered_prefix(group)
            results = [
                (session, sequence, code, text, prefix + body if code == OK else body, outcome)
                for session, sequence, code, text, body, outcome in results
            ]
        elif (fields := self._node_fields()) is not None:
            results = [
                (session, sequence, code, text, fields.added_to(body) if code == OK else body, outcome)
                for session, sequence, code, text, body, outcome in results
            ]
        return named(Result, results)

    def _accept_if_preempted(self, group: Group, position: int, result: ResultFields) -> ResultFields:
        """Turn a compaction's error into success, if the cluster has already compacted that far to free
        space."""
        session, sequence, _, _, _, _ = result
        compactor = self._service.compactor
        if compactor is None or group.kinds[position] != _COMPACT or not COMPACTED.matches(Result(*result)):
            return result
        if not compactor.has_preempted(
            rpc_pb2.CompactionRequest.FromString(group.requests[position]).revision
        ):
            return result
        return session, sequence, OK, "", header_only(self._node.revision), int(Outcome.DEFINITE)

    def _reply(self, results: Sequence[Result]) -> None:
        self._replies.add_results(results)
        self._send_after_turn()

    @ends_its_call
    def _on_single_read(self, read_id: int, read: Read[Any], answer: Serialized | Exception) -> None:
        if isinstance(answer, Exception):
            self._on_reads((read_id,), read, answer)
        else:  # add the header before joining the chunks, which saves a second copy
            body = bytes(self._service.headers.complete_any(answer))
            self._finish_read(read, [ReadResult(read_id, OK, "", body)])

    @ends_its_call
    def _on_reads(self, ids: Sequence[int], read: Read[Any], answer: Replies | Exception) -> None:
        """Queue the results of the requests that one `Read` has answered."""
        if isinstance(answer, Exception):
            refusal = failure_fields(self._stream.status_of(answer))
            results = [ReadResult(read_id, *refusal) for read_id in ids]
        else:
            fields = self._service.headers.fields
            code, text = PERMISSION_DENIED_ERROR
            rows = [
                (read_id, code, text, b"") if body is None else (read_id, OK, "", fields.added_to(body))
                for read_id, body in zip(ids, answer, strict=True)
            ]
            results = named(ReadResult, rows)
        self._finish_read(read, results)

    def _finish_read(self, read: Read[Any], results: Sequence[ReadResult]) -> None:
        self._running_reads.remove(read)
        self._pending_read_requests -= read.count
        self._replies.add_read_results(results)
        self._send_after_turn()

    def _redirect_to_leader(self) -> None:
        """Reply `not_leader` for all pending commands, naming the leader if it is known.

        The reply does not claim that the commands were not done: some may be in the log, and commit under the
        next leader. The client resends them to that leader under the same numbers, and gets their stored
        results. A large reply is not stored, so this node still sends the results of the commands that it has
        accepted.
        """
        self._has_redirected = True
        leader = self._node.soft_state.leader
        self._replies.set_not_leader(
            session_pb2.NotLeader(
                leader=leader or 0,
                term=self._node.soft_state.term,
                client_urls=self._service.client_urls(leader) if leader else (),
                has_pending=self._has_pending_commands(),
            )
        )
        self._send_after_turn()

    def _has_pending_commands(self) -> bool:
        return self._pending_submissions > 0

    def _send_after_turn(self) -> None:
        """Send all results of the node's current turn in one message, at the end of the turn."""
        if self._is_send_scheduled or self._replies.is_due:
            return
        self._is_send_scheduled = self._node.after_results(self._on_turn_ended)
        if not self._is_send_scheduled:
            self._replies.send_soon()

    @ends_its_call
    def _on_turn_ended(self) -> None:
        self._is_send_scheduled = False
        self._replies.send_now()

    @ends_its_call
    def _has_capacity_for_reads(self) -> bool:
        has_capacity = self._replies.backlog.free_bytes >= 0
        self._are_reads_paused |= not has_capacity
        return has_capacity

    def _on_reply_sent(self) -> None:
        if self._are_reads_paused and self._replies.backlog.free_bytes >= 0:
            self._are_reads_paused = False
            self._node.reads.resume()
        super()._on_reply_sent()

    async def _watch_leadership(self) -> None:
        while True:
            changed = self._node.soft_state_changed
            if self._pending_submissions and not self._node.is_leader:
                self._redirect_to_leader()
                with trio.CancelScope() as quorum_wait, self._node.quorum.cancelling(quorum_wait):
                    await changed.wait()
                if quorum_wait.cancelled_caught:  # without a quorum, this node will not learn their results
                    self._epoch += 1
                    self._pending_submissions = 0
                    self._redirect_to_leader()
            await changed.wait()


class RelayedStream(SessionStream):
    """The stream of a client that cannot reach the leader. Each such stream has its own link to the leader,
    because the client chooses its session ids, and must not be able to use another user's session."""

    def __init__(self, service: SessionStreams, stream: ServedStream, link: LeaderLink) -> None:
        super().__init__(service, stream)
        self._link = link
        self._relayed_commands = RelayedCommands(
            stream, link.pipeline, self._on_results, self._deadline, user=stream.user
        )

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._link.run)
        nursery.start_soon(self._redirect_at_each_election)

    async def _redirect_at_each_election(self) -> None:
        """Redirect the client whenever the leader changes. It may be able to reach the new leader, or a
        member that still has a leader."""
        while True:
            state = self._node.soft_state
            await self._node.wait_change()
            if self._relayed_commands.in_flight and self._node.soft_state != state:
                self._redirect_to_leader()

    def _has_pending_commands(self) -> bool:
        return self._relayed_commands.commands > 0

    def _is_full(self) -> bool:
        return super()._is_full() or self._link.pipeline.size >= RELAYED_BYTES_MAX

    def _start_commands(self, batch: Batch) -> None:
        if self._node.has_leader and not self._has_redirected:
            self._relayed_commands.start(batch)
        else:
            self._redirect_to_leader()

    def _on_results(self, results: Results) -> None:
        """Pass results on with this node's header fields."""
        fields = self._service.headers.fields
        if isinstance(results, Written):
            self._replies.add_written(
                Written(results.session, results.sequences, results.first_revision, fields.serialized)
            )
            self._send_after_turn()
        else:
            self._reply(
                [
                    result._replace(body=fields.added_to(result.body))
                    if result.session and result.code == OK
                    else result
                    for result in results
                ]
            )


class MemberStream(SessionStream):
    """The stream on which a member sends its clients' writes. The member has authenticated them, and adds its
    own header to their replies."""

    def __init__(self, service: SessionStreams, stream: ServedStream) -> None:
        super().__init__(service, stream)
        self._users: dict[int, str] = {}
        """The users of the current message's batches, by `_batch_key`."""
        self._member_id = int(stream.metadata.get("raftd-sender", "0"))
        """The id of the sending member; 0 for this node itself."""
        if self._member_id:
            self._replies.complete = self._add_commit_position
        self._has_own_sessions = OWN_SESSIONS in stream.metadata
        self._remaining_ms: dict[int, Sequence[int]] = {}
        """The timeouts in the current message's batches that change users or roles, by session."""
        self._held_answers: list[tuple[Callable[[], None], float]] = []
        """Answers to changes of users, and their deadlines. The member's pipeline bounds their number."""
        self._release_waiter = Waiters()

    def _start_tasks(self, nursery: trio.Nursery) -> None:
        super()._start_tasks(nursery)
        nursery.start_soon(self._release_answers, nursery)

    def _submit(self, group: Group) -> None:
        self._node.expedite(self._member_id)
        super()._submit(group)

    def _check(self, batch: Batch, limits: Limits) -> tuple[Group, Sequence[Result]]:
        return check_batch(batch, limits, self._has_own_sessions)

    def _callback_for(self, group: Group) -> _OnAnswer:
        done = super()._callback_for(group)
        if _AUTH not in group.kinds:
            return done
        deadline = min([self._deadline(ms) for ms in self._remaining_ms.get(group.session, [0])])
        return partial(self._hold_answer, done, deadline)

    def _hold_answer(self, done: _OnAnswer, deadline: float, answer: GroupResults | Refusal) -> None:
        if isinstance(answer, Refusal):
            done(answer)
        else:
            self._held_answers.append((partial(done, answer), deadline))
            self._release_waiter.unpark()

    async def _release_answers(self, nursery: trio.Nursery) -> None:
        while True:
            while self._held_answers:
                nursery.start_soon(self._answer_when_replicated, *self._held_answers.pop())
            await self._release_waiter.park()

    async def _answer_when_replicated(self, answer: Callable[[], None], deadline: float) -> None:
        await self._service.writes.await_policy_replicas(deadline)
        answer()

    def _add_commit_position(self, reply: session_pb2.Reply) -> None:
        reply.commit_index, reply.commit_term = self._node.commit_index, self._node.commit_term

    def _batches(self, request: session_pb2.Request) -> list[Batch]:
        batches = batches_of(request)
        self._remaining_ms = {
            received.session: received.remaining_ms for received in batches if _AUTH in received.kinds
        }
        users = zip(batches, request.users, strict=False)
        self._users = {_batch_key(batch.session, batch.sequences): user for batch, user in users}
        return batches

    def _user_of(self, group: Group) -> str:
        return self._users.get(_batch_key(group.session, group.sequences), "")

    def _node_fields(self) -> NodeFields | None:
        return None


def _batch_key(session: int, sequences: Sequence[int]) -> int:
    """Identify a batch by its session id. A registration has no session yet, and is identified by its negated
    sequence number."""
    return session or -sequences[0]
