"""Startup, refusals and exits of `raftd.lifecycle.startup.run` when something is wrong."""

import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import lmdb
import pytest
import trio

from raftd import main
from raftd.core.messages import EntryKind
from raftd.kv import TABLES
from raftd.kv.schema.log_entry import NewerFormat
from raftd.lifecycle import startup
from raftd.node.node import void
from raftd.node.writer_link import WriterThread
from raftd.options import NodeConfiguration
from raftd.serving.process import daemon as shell
from raftd.serving.transport.grpc_server import serve
from raftd.serving.transport.listener import AddressInUse
from raftd.shared.encoding.msgpack_packer import pack
from raftd.shared.ports import PortGuard
from raftd.store import DiskFull, Fenced, Store, StoreRefused
from raftd.store.tables.row_encoding import encode_rows
from tests.support.nodes.serving import Member, Process, configurations, serving
from tests.support.waiting import BOUND_S, until


@pytest.fixture
def ports() -> Iterator[PortGuard]:
    guard = PortGuard()
    yield guard
    guard.close()


async def run_until_ready(configuration: NodeConfiguration) -> int:
    """Starts, stops as soon as it serves, and returns the exit status."""
    process = Process()
    status = []
    async with trio.open_nursery() as nursery:

        async def run() -> None:
            status.append(await startup.run(configuration, process))
            process.is_ready.set()

        nursery.start_soon(run)
        with trio.fail_after(BOUND_S):
            await process.is_ready.wait()
        process.shutdown_requested.set()
    return status[0]


async def test_a_stop_before_the_cluster_has_formed(tmp_path: Path, ports: PortGuard) -> None:
    """The others never came; nothing is lost, and the directory is free for the next start."""
    alone, *_ = configurations(tmp_path, ports, 3)
    for _ in range(2):
        process = Process()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(startup.run, alone, process)
            # Ready for systemd all the same: the others may be started only after this one.
            await until(partial(bool, process.told))
            assert process.told[:2] == ["forming the cluster: waiting for its members", "ready"]
            process.shutdown_requested.set()
    with Store.open(tmp_path / "n1", tables=TABLES) as store:
        assert store.identity.cluster_id is None


async def test_an_empty_directory_forms_no_existing_cluster(tmp_path: Path, ports: PortGuard) -> None:
    """Hazard 77: --initial-cluster-state existing is the promise that the data is there."""
    (alone,) = configurations(tmp_path, ports, 1)
    existing = replace(alone, initial_cluster_state="existing")
    with pytest.raises(
        StoreRefused, match="does not belong to a cluster, and --initial-cluster-state is existing"
    ):
        await startup.run(existing, Process())
    (again,) = configurations(tmp_path / "again", ports, 1)
    assert await run_until_ready(again) == shell.EXIT_OK
    assert await run_until_ready(replace(again, initial_cluster_state="existing")) == shell.EXIT_OK


async def test_forcing_a_new_cluster_is_refused_without_data(tmp_path: Path, ports: PortGuard) -> None:
    """The disk may be missing, or the name of the directory be wrong."""
    (alone,) = configurations(tmp_path, ports, 1)
    with pytest.raises(
        StoreRefused, match="does not belong to a cluster, so --force-new-cluster has no data"
    ):
        await startup.run(replace(alone, force_new_cluster=True), Process())


@pytest.mark.parametrize("plane", ["listen_client_urls", "listen_peer_urls"])
async def test_a_port_in_use_is_named(tmp_path: Path, ports: PortGuard, plane: str) -> None:
    (alone,) = configurations(tmp_path, ports, 1)
    address = getattr(alone, plane)[0].removeprefix("http://")
    async with trio.open_nursery() as nursery:
        await nursery.start(serve, [address], [])
        with pytest.RaisesGroup(
            pytest.RaisesExc(AddressInUse, match=f"{address} is in use"),
            flatten_subgroups=True,
            allow_unwrapped=True,
        ):
            await startup.run(alone, Process())
        nursery.cancel_scope.cancel()


async def test_an_address_that_cannot_be_served_is_not_remembered(tmp_path: Path, ports: PortGuard) -> None:
    """The first start fails on the client port; with another one the same directory forms its cluster."""
    (alone,) = configurations(tmp_path, ports, 1)
    async with trio.open_nursery() as nursery:
        await nursery.start(serve, [alone.listen_client_urls[0].removeprefix("http://")], [])
        with pytest.raises(AddressInUse):
            await startup.run(alone, Process())
        nursery.cancel_scope.cancel()
    (other,) = configurations(tmp_path / "other", ports, 1)
    moved = replace(
        alone,
        listen_client_urls=other.listen_client_urls,
        advertise_client_urls=other.advertise_client_urls,
    )
    assert await run_until_ready(moved) == shell.EXIT_OK


async def test_two_processes_on_one_directory(tmp_path: Path) -> None:
    async with serving(tmp_path, 1) as members:
        with pytest.raises(StoreRefused, match="in use"):
            await startup.run(members.all[0].configuration, Process())
        await members.all[0].put(b"k", b"v")


@asynccontextmanager
async def about_to_end(
    directory: Path, ports: PortGuard, error: type[Exception], text: str
) -> AsyncIterator[Member]:
    """A lone member that serves, and then ends with that error."""
    (configuration,) = configurations(directory, ports, 1)
    member = Member(configuration)
    made: list[startup.Server] = []

    class Watched(startup.Server):
        def __init__(self, *arguments: object) -> None:
            super().__init__(*arguments)
            made.append(self)

    with pytest.RaisesGroup(pytest.RaisesExc(error, match=text), flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(startup, "Server", Watched)
                nursery.start_soon(startup.run, configuration, member.process)
                with trio.fail_after(BOUND_S):
                    await member.process.is_ready.wait()
            (member.server,) = made
            await until(lambda: member.node.is_leader)
            yield member
            await trio.sleep_forever()
    assert member.node.has_released_store
    member.node._store.close()  # as the end of the process does


def propose(member: Member, payload: bytes, kind: EntryKind = EntryKind.COMMANDS) -> None:
    """Propose a payload directly, bypassing all validation."""
    node = member.node
    node._raft_inputs.append(lambda: void(node.raft.propose(payload, kind)))
    node._clock.wake()


async def test_a_storage_error_while_writing_fences(
    tmp_path: Path, ports: PortGuard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazards 61–63: the node ends, nothing is acknowledged, and it does not start again before a reboot."""
    monkeypatch.setattr("raftd.store.applied_state.FLUSH_DELAY_MS", 100)
    async with about_to_end(tmp_path, ports, Fenced, "is fenced by a storage error") as member:

        def fail(*arguments: object) -> None:
            raise lmdb.DiskError("write error")

        monkeypatch.setattr(member.node._store, "flush", fail)
        propose(member, b"", EntryKind.NOOP)
    assert (tmp_path / "n1" / "FENCED").exists()
    with pytest.raises(Fenced, match="reboot"):
        await startup.run(member.configuration, Process())


async def test_an_entry_of_a_newer_format_stops_the_node_permanently(
    tmp_path: Path, ports: PortGuard
) -> None:
    """An entry that this version does not know is never skipped: the node stops, and at the next start
    stops there again."""
    newer = pack((99, 0, []))
    async with about_to_end(tmp_path, ports, NewerFormat, "log entry of format 99") as member:
        propose(member, newer)
    with Store.open(tmp_path / "n1", tables=TABLES) as store:
        recovered = store.recover()
        assert newer in [entry.payload for entry in recovered.entries], "in the log, and not applied"
    with pytest.RaisesGroup(NewerFormat, flatten_subgroups=True):
        await startup.run(member.configuration, Process())


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (NewerFormat("log entry of format 99"), shell.EXIT_STORAGE_REFUSED),
        (StoreRefused("belongs to another"), shell.EXIT_STORAGE_REFUSED),
        (Fenced("is fenced"), shell.EXIT_FENCED),
        (DiskFull("no space"), shell.EXIT_FAILURE),
        (AddressInUse("127.0.0.1:1"), shell.EXIT_FAILURE),
    ],
)
def test_each_fatal_error_has_its_message_and_exit_status(
    error: Exception,
    status: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Even if the error is raised inside nested nurseries."""

    async def run(configuration: object, process: object) -> int:
        raise ExceptionGroup("", [ExceptionGroup("", [error])])

    monkeypatch.setattr(startup, "run", run)
    monkeypatch.setattr("sys.argv", ["raftd"])
    monkeypatch.setattr(shell, "set_up_logging", lambda level: None)
    # Later tests in this process need its own handlers.
    monkeypatch.setattr(shell, "_install_fallback_handlers", lambda shell: None)
    monkeypatch.setattr("sys.setswitchinterval", lambda interval: None)
    for name in [name for name in os.environ if name.startswith("RAFTD_")]:
        monkeypatch.delenv(name)
    with pytest.raises(SystemExit) as ended:
        main.main()
    assert ended.value.code == status
    assert capsys.readouterr().err == f"raftd: {error}\n"


async def test_a_writer_that_hangs_keeps_the_directory_open(
    tmp_path: Path, ports: PortGuard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hazard 18: the database must not be closed during a sync; the process's exit closes it."""
    closed: list[Store] = []

    async def hang(writer: WriterThread) -> bool:
        await trio.to_thread.run_sync(writer._writer.close)
        return False

    monkeypatch.setattr(WriterThread, "close", hang)
    monkeypatch.setattr(Store, "close", closed.append)
    (alone,) = configurations(tmp_path, ports, 1)
    assert await run_until_ready(alone) == shell.EXIT_FAILURE
    assert not closed


async def test_data_is_verified_on_request(tmp_path: Path, ports: PortGuard) -> None:
    """Hazard 75: a stale value has a valid checksum, so only a full verification detects it."""
    (alone,) = configurations(tmp_path, ports, 1)
    verified = replace(alone, verify_data=True)
    assert await run_until_ready(alone) == shell.EXIT_OK
    assert await run_until_ready(verified) == shell.EXIT_OK
    with Store.open(tmp_path / "n1", tables=TABLES) as store:
        transaction = store.begin_write()
        transaction.put("history", b"key", b"newer")
        store.write(transaction.freeze())
        store.flush(store.state.applied_index)
        transaction.close()
    with lmdb.open(str(tmp_path / "n1" / "data.mdb"), subdir=False, max_dbs=32, lib_version=0) as raw:
        ((older,), _) = encode_rows([b"key"], [b"older"])
        with raw.begin(write=True) as damaging:
            damaging.put(b"key", older, db=raw.open_db(b"history", damaging))
    with pytest.raises(StoreRefused, match="table history: the hash over all records does not match"):
        await startup.run(verified, Process())


async def test_systemd_receives_role_term_and_leader_by_name(tmp_path: Path) -> None:
    async with serving(tmp_path, 3) as members:
        leader = await members.leader()
        name = leader.configuration.name
        term = leader.node.soft_state.term
        await until(
            lambda: all(it.process.told[-1].endswith(f", term {term}, leader {name}") for it in members.all)
        )
        assert leader.process.told[-1] == f"leader, term {term}, leader {name}"


async def test_a_lone_member_of_three_is_alive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watchdog must not depend on a leader or a quorum; nor on others being heard of at all."""
    async with serving(tmp_path, 3) as members:
        last = (await members.followers())[0]
        for member in members.all:
            if member is not last:
                member.process.shutdown_requested.set()
                await member.ended.wait()
        await until(lambda: last.node.soft_state.leader is None)
        assert last.process.why_not_alive() == ""
        # Both bounds can trip.
        monkeypatch.setattr("raftd.monitoring.liveness.TURN_OVERDUE_S", -1.0)
        assert "main loop has not run" in last.process.why_not_alive()


@pytest.mark.interpreted
async def test_a_sync_that_hangs_stops_the_watchdog_pings(tmp_path: Path) -> None:
    """Hazard 18: nothing else would reveal it, since the process looks idle."""
    async with serving(tmp_path, 3) as members:
        member = (await members.followers())[0]
        store = member.node._store
        sync, is_hanging, proceed = store.data.commit, threading.Event(), threading.Event()

        def hang() -> float:
            with store.data.timed:
                is_hanging.set()
                proceed.wait(BOUND_S)
            return sync()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(store.data, "commit", hang)
            await (await members.leader()).put(b"k", b"v")
            await member.get(b"k")  # the follower has now applied the put, so there is something to flush
            member.node.tables.request_flush(member.node.answered_index)
            await until(is_hanging.is_set)
            assert member.process.why_not_alive() == ""
            patch.setattr("raftd.monitoring.liveness.SYNC_OVERDUE_S", 0.0)
            assert "the disk is not responding: a sync has been running" in member.process.why_not_alive()
            proceed.set()
            await until(lambda: store.commit_began_s is None)
            assert member.process.why_not_alive() == ""
