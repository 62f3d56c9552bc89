"""Describes the blocks of `clientctl.sync` and `clientctl.aio` that hold something: a lease, a leadership,
a registration or a job. Each client has one class that enters and leaves all of them."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any

from clientctl import election
from clientctl.arguments.durations import Duration
from clientctl.recipes.queue.job import Job, error_text
from clientctl.requests import Data, to_bytes
from clientctl.threads.thread_safe_handles import (
    ElectionHandle,
    LeadershipHandle,
    Lease,
    QueueHandle,
    RegistrationHandle,
    ThreadedClient,
    lease_on_trio,
)
from clientctl.threads.trio_thread import HeldContext, TrioThread
from raftd.shared.etcd.lock_recipe import quoted


@dataclass(frozen=True, slots=True)
class Hold[T]:
    """How to enter and leave one kind of block, whose value has the type `T`."""

    what: str
    """Describes what is held, for warnings."""
    new_context: Callable[[], HeldContext[Any]]
    """Creates the context that holds it on the client's thread."""
    value_of: Callable[[Any, HeldContext[Any]], tuple[T, Lease | None]]
    """Takes the context's value and the context. Returns the block's value, and the lease whose loss ends the
    block."""
    on_exit: Callable[[T, BaseException | None], None] = lambda value, error: None
    """Called when the block ends, with the block's value and the body's exception, if any."""


def _new_held_context[T](
    thread: TrioThread, manager: Callable[[], AbstractAsyncContextManager[T]], client: object
) -> HeldContext[T]:
    return HeldContext(thread, manager, waits_for_leave=True, client=client)


def of_lease(client: ThreadedClient, ttl: Duration, lease_id: int) -> Hold[Lease]:
    def new_context() -> HeldContext[Any]:
        return _new_held_context(client.thread, partial(client.on_trio.lease, ttl, lease_id=lease_id), client)

    def value_of(on_trio: Any, context: HeldContext[Any]) -> tuple[Lease, Lease]:
        lease = Lease(on_trio, context)
        return lease, lease

    return Hold("a lease", new_context, value_of)


def of_leadership[Leadership: LeadershipHandle](
    handle: ElectionHandle,
    kind: type[Leadership],
    value: Data,
    lease: Lease | None,
    timeout: Duration | None,
) -> Hold[Leadership]:
    def new_context() -> HeldContext[Any]:
        campaign = partial(handle._election.campaign, value, lease=lease_on_trio(lease), timeout=timeout)
        return _new_held_context(handle._thread, campaign, handle._client)

    def value_of(on_trio: election.Leadership, context: HeldContext[Any]) -> tuple[Leadership, Lease]:
        held_by = Lease(on_trio.lease, context)
        return kind(context.thread, on_trio, held_by), held_by

    return Hold(f"the leadership of {quoted(handle._first_election.name)}", new_context, value_of)


def of_registration[Registration: RegistrationHandle](
    client: ThreadedClient, kind: type[Registration], key: Data, value: Data, ttl: Duration
) -> Hold[Registration]:
    def new_context() -> HeldContext[Any]:
        return _new_held_context(client.thread, partial(client.on_trio.register, key, value, ttl=ttl), client)

    def value_of(on_trio: Any, context: HeldContext[Any]) -> tuple[Registration, None]:
        return kind(context.thread, on_trio), None

    return Hold(f"the registration of {quoted(to_bytes(key))}", new_context, value_of)


def of_job(handle: QueueHandle, timeout: Duration | None) -> Hold[Job]:
    def new_context() -> HeldContext[Any]:
        return _new_held_context(handle._client.thread, partial(handle._queue.claim, timeout), handle._client)

    def value_of(job: Job, context: HeldContext[Any]) -> tuple[Job, Lease]:
        return job, Lease(job.lease, context)

    def on_exit(job: Job, error: BaseException | None) -> None:
        job.is_done = error is None
        job.error = "" if error is None else error_text(error)

    return Hold(f"a job of {quoted(handle.name)}", new_context, value_of, on_exit)
