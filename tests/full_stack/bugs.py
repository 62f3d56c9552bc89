"""Bugs that are put back into the running product, to show that histories notice them."""

import gc
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

from tests.full_stack.system.seams import product_modules


class Bug(NamedTuple):
    package: str
    before: str
    """Occurs once in the package, in a function."""
    after: str
    """Has as many lines."""

    def file(self) -> Path:
        files = [Path(it.__file__) for it in product_modules() if it.__name__.startswith(self.package)]
        places = [file for file in files for _ in range(file.read_text().count(self.before))]
        assert len(places) == 1, f"{self.package} has {self.before!r} {len(places)} times"
        return places.pop()

    def put_back(self) -> None:
        """Give all functions of the file their changed code."""
        file = self.file()
        module = compile(file.read_text().replace(self.before, self.after), file, "exec")
        changed = {_place(code): code for code in _within(module)}
        for function in gc.get_objects():
            if type(function) is FunctionType and _place(function.__code__) in changed:
                function.__code__ = changed[_place(function.__code__)]


def _place(code: CodeType) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _within(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _within(constant)


BUGS = {
    "follower-acknowledges-before-it-applies": Bug(
        "raftd.node", "if index > self.tables.applied_index:", "if (index := 0):"
    ),
    "advertised-address-is-trusted": Bug(
        "clientctl.connection", "await bare.check_connections(expected.check)", "pass"
    ),
    "uploader-trusts-its-storage": Bug(
        "clientctl.tools.backup", "not repository.storage.exists(entry.name)", "False"
    ),
    "leader-decides-before-it-has-applied-its-log": Bug(
        "raftd.node",
        "self._cluster_clock.on_elected()",
        "self._cluster_clock.on_elected(); self._evaluator.revision = self.revision",
    ),
    "leader-decides-ahead-of-an-executed-command": Bug(
        "raftd.kv", "self.revision is None and index >= self._deferred_index", "self.revision is None"
    ),
    "leader-keeps-outcomes-after-losing-its-term": Bug(
        "raftd.node", "self._evaluator.on_step_down()", "pass"
    ),
    "leader-keeps-versions-of-its-earlier-term": Bug(
        "raftd.kv", "self._is_leader = True", "self._is_leader = True; return"
    ),
    "leader-answers-for-an-overwritten-entry": Bug(
        "raftd.node", "entries_by_term.get(entry.term)", "entries_by_term[max(entries_by_term)]"
    ),
    "outcome-is-applied-twice": Bug("raftd.kv", "self._sessions.record_all(session, results)", "pass"),
    "session-forgets-executed-commands": Bug("raftd.kv", "sessions.record(session, result)", "pass"),
    "session-calls-an-unknown-outcome-not-done": Bug(
        "raftd.shared.session", "Outcome.UNKNOWN if is_uncertain else if_not_done", "if_not_done"
    ),
    "proxy-calls-an-unknown-outcome-not-done": Bug(
        "raftd.serving.frontend",
        "error.with_outcome(Outcome.UNKNOWN)",
        "error.with_outcome(Outcome.NOT_DONE)",
    ),
    "proxy-stays-with-a-deposed-leader": Bug(
        "proxyd", "table.leader is None or self._route() == self._last_route", "True"
    ),
    "proxy-resumes-a-watch-too-late": Bug(
        "proxyd", "start_revision=feed.next_revision,", "start_revision=feed.next_revision + 1,"
    ),
    "proxy-hides-a-compaction-from-a-watch": Bug(
        "proxyd", "max(watch.next_revision, self.next_revision) < compact_revision", "False"
    ),
    "proxy-counts-on-events-that-it-has-dropped": Bug(
        "proxyd", "self.first_cached = dropped.last + 1", "pass"
    ),
    "follower-reads-without-asking": Bug(
        "raftd.services", "linearizable=not is_serializable,", "linearizable=False,"
    ),
    "lease-gets-no-time-from-a-new-leader": Bug(
        "raftd.duties", "renewed_ms + ttl_s * 1000 + grace_ms", "now_ms"
    ),
    "lease-is-not-prolonged-by-a-renewal": Bug(
        "raftd.duties",
        "max(countdown.deadline_ms, now_ms + _ttl_ms(countdown.lease))",
        "countdown.deadline_ms",
    ),
    "lease-is-forgotten-by-a-new-leader": Bug(
        "raftd.duties", "timers.append((deadline_ms, lease_id, grant))", "pass"
    ),
    "renewal-of-a-long-lease-is-forgotten": Bug(
        "raftd.kv", "save_lease(self._transaction, self._renewed(lease))", "pass"
    ),
    "long-lease-starts-over-with-each-leader": Bug(
        "raftd.duties", "renewed_ms = recorded_ms + RENEWAL_WINDOW_MS", "pass"
    ),
    "lease-leaves-its-keys": Bug("raftd.kv", "self._store.delete_attached(lease.id,", "(lease.id,"),
    "watch-of-a-client-resumes-at-the-present": Bug(
        "clientctl", "request.start_revision = self.next_revision", "pass"
    ),
    "watch-skips-a-revision-after-catching-up": Bug(
        "raftd.watch",
        "batch.last + 1)\n            del self._lagging",
        "batch.last + 2)\n            del self._lagging",
    ),
    "policy-inherits-the-cache-of-valid-tokens": Bug(
        "raftd.kv",
        "return replace(policy, revision=policy.revision + 1, **changes)",
        "new = replace(policy, revision=policy.revision + 1, **changes); new._names.update(policy._names); "
        "return new",
    ),
    "policy-inherits-the-cache-of-permissions": Bug(
        "raftd.kv",
        "return replace(policy, revision=policy.revision + 1, **changes)",
        "new = replace(policy, revision=policy.revision + 1, **changes); new._ranges.update(policy._ranges); "
        "return new",
    ),
    "proxy-retries-a-refused-watch-in-silence": Bug(
        "proxyd",
        "if failure is not None and is_permanent(failure):",
        "if failure is not None and is_permanent(failure) and await trio.sleep(0.1):",
    ),
    "proxy-retries-a-refused-call": Bug(
        "proxyd", "if error is not None and is_permanent(error):", "if False:"
    ),
    "password-hash-is-ignored": Bug("raftd.services", "elif request.hashedPassword:", "elif False:"),
    "lease-is-renewed-by-any-user": Bug(
        "raftd.services", "if self._unary.is_unrestricted(call.user):", "if True:"
    ),
    "tokens-survive-auth-disable": Bug("raftd.kv", "enabled=False, token_key=token_key", "enabled=False"),
    "proxy-sees-no-alarms-with-users": Bug(
        "proxyd", "if can_ask else await self._await_report()", "if can_ask else []"
    ),
    "proxy-shows-a-node-that-is-cut-off-as-healthy": Bug(
        "proxyd", "HEALTHY if follows_leader else", "HEALTHY if self.leader is not None else"
    ),
    "node-reports-health-without-asking-the-leader": Bug(
        "raftd.serving.process", 'checks = self._checks["readyz"]', 'checks = self._checks["livez"]'
    ),
    "abandoned-lock-call-releases-its-retry": Bug(
        "raftd.shared", "compare=[is_oldest], failure=", "success="
    ),
    "lock-is-granted-to-the-second-in-line": Bug("raftd.shared", "if not before.kvs:", "if not before.more:"),
    "lock-on-a-given-lease-is-never-lost": Bug("clientctl", "stack.enter_context(lease.guard())", "pass"),
    "lock-without-a-block-is-never-lost": Bug(
        "clientctl", "return self.has_left or self.lease.lost", "return False"
    ),
    "holder-ignores-its-deleted-key": Bug("clientctl", "if not is_held and self.needs_check:", "if False:"),
    "holder-trusts-its-lease-for-too-long": Bug(
        "clientctl", "(1 - CLOCK_DRIFT_MAX) - LEASE_MARGIN_S", "(1 + CLOCK_DRIFT_MAX) + LEASE_MARGIN_S"
    ),
    "first-user-of-a-shared-lock-releases-it": Bug("clientctl", "elif not entry.users:", "else:"),
    "update-ignores-a-conflict": Bug(
        "clientctl", "txn_request([unchanged], [put])", "txn_request([], [put])"
    ),
    "semaphore-admits-one-too-many": Bug(
        "clientctl", "reply.kvs[1:]) < self._max_holders:", "reply.kvs[2:]) < self._max_holders:"
    ),
    "claimed-job-counts-as-free": Bug("clientctl", " and not self._is_claimed(position):", ":"),
    "finished-job-drops-its-writes": Bug(
        "clientctl", "request.MergeFrom(txn_request([], operations))", "pass"
    ),
    "timed-out-job-counts-as-done": Bug(
        "clientctl", 'job.error = f"timed out after', 'job.is_done, job.error = True, f"timed out after'
    ),
    "running-job-is-only-withdrawn": Bug(
        "clientctl", "reply.succeeded and not job.is_claimed:", "reply.succeeded:"
    ),
    "two-members-replace-themselves-at-once": Bug(
        "raftd.duties", "if joining_members and old.role is MemberRole.VOTER:", "if False:"
    ),
    "removed-node-keeps-its-data": Bug(
        "raftd.lifecycle", "configuration.rejoin_if_removed and has_others(configuration)", "False"
    ),
    "former-members-found-a-cluster": Bug(
        "raftd.lifecycle", "file_exists(store.files / FORMER_MEMBER_FILE)", "False"
    ),
    "voter-is-removed-onto-a-hung-disk": Bug(
        "raftd.duties", "if set(before.voters) - set(after.voters):", "if False:"
    ),
    "each-apply-believes-its-own-list": Bug(
        "clientctl.tools.members",
        'member_list.declaration if member_list.HasField("declaration") else None',
        "None",
    ),
    "older-image-leads-a-cluster-of-its-own": Bug("raftd.node", "if raft.has_split_off:", "if False:"),
    "proxy-returns-to-an-abandoned-cluster": Bug(
        "proxyd", "return _is_displaced_by(served, lineage.id)", "return True"
    ),
    "watches-leave-in-a-revision": Bug(
        "proxyd", "outranked_s >= move_delay_s and not must_stay", "outranked_s >= move_delay_s"
    ),
    "session-outlives-its-history": Bug("clientctl", "session.abandon()", "pass"),
    "watch-outlives-its-history": Bug(
        "clientctl", "if not differ(position.cluster_id, cluster_id):", "if True:"
    ),
    "proxy-stays-with-a-lost-history": Bug("proxyd", "self.is_replaced.set()", "pass"),
    "restart-undoes-a-change-of-users": Bug("raftd.node", "LogReplay(recovered.entries)", "LogReplay([])"),
    "journal-is-not-synced": Bug(
        "raftd.store", "sync_data(self._descriptor)\n        self.used_bytes", "\n        self.used_bytes"
    ),
}
