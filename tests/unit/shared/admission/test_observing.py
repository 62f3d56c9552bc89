"""Naming clients: top, sizes, the slow log and the audit log, at a real node and through a proxy."""

import json
import random
from contextlib import asynccontextmanager

import pytest
import trio
from structlog.testing import capture_logs

from clientctl import Client
from clientctl.connection.link import LEADER_TABLE
from clientctl.errors import KeyValueError
from clientctl.requests import compare, delete_request, put_request, range_request
from raftd.kv.requests import sizes
from raftd.serving.usage import slow_log
from raftd.serving.usage.audit_log import AuditLog, Caller
from raftd.serving.usage.options import check_audit_log
from raftd.serving.usage.top import _merge
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import auth_pb2 as auth
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.pb import usage_pb2 as usage
from raftd.shared.pb.table_pb2 import ReportRequest
from raftd.shared.pb.usage_pb2 import ClientUsage, TopResponse
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.transport.client.channel import connect
from tests.support.methods import AUTH, KV, WATCH
from tests.support.nodes.serving import serving
from tests.support.nodes.users import with_users
from tests.support.nodes.via import a_server, address_of
from tests.support.waiting import BOUND_S
from tests.unit.shared.admission.watches import watches

USAGE = usage.DESCRIPTOR.services_by_name["Usage"].methods_by_name
both = pytest.mark.parametrize("via", ["node", "proxy"])


@both
@pytest.mark.slow
async def test_top_names_users_and_their_prefixes_to_root_only(tmp_path, via):
    async with with_users(tmp_path, via) as (call, channel, tokens):

        async def ask(method, request, name):
            return await channel.unary(
                USAGE[method], request, metadata={"token": tokens[name]} if name else None
            )

        for _ in range(20):
            await call("ann", rpc.PutRequest(key=b"a/hot/k", value=bytes(1000)))
        with pytest.raises(Status):
            await call("ann", rpc.PutRequest(key=b"b/k"))
        forged = tokens["root"][:-4] + "AAAA"
        with pytest.raises(Status):
            await channel.unary(KV["Put"], rpc.PutRequest(key=b"a/k"), metadata={"token": forged})
        async with channel.stream(WATCH, metadata={"token": tokens["root"]}) as stream:
            await watches(stream, 7)
            top = await ask("Top", usage.TopRequest(), "root")
        clients, prefixes = {it.name: it for it in top.clients}, {it.prefix: it for it in top.prefixes}
        ann, root = clients["user ann"], clients["user root"]
        assert ann.calls_per_second * top.seconds == pytest.approx(21)
        assert ann.refusals_per_second * top.seconds == pytest.approx(1)
        assert ann.received_bytes_per_second * top.seconds > 20_000
        assert (root.watches, root.refusals_per_second, prefixes[b"/7/"].watches) == (7, 0, 7)
        assert root.connections == 1
        assert (top.prefixes[0].prefix, top.prefixes[0].client) == (b"a/hot/", "user ann")
        assert (await ask("Sizes", usage.SizesRequest(prefix=b"a/"), "ann")).folders[0].name == b"a/hot/"
        by_letter = await ask("Sizes", usage.SizesRequest(prefix=b"a/", separator=b"o"), "ann")
        assert by_letter.folders[0].name == b"a/ho"
        for method, request, name in (
            ("Top", usage.TopRequest(), "ann"),
            ("Top", usage.TopRequest(), ""),
            ("Sizes", usage.SizesRequest(), "ann"),
            ("Sizes", usage.SizesRequest(start=b"r" + bytes(16) + b"\x7f" * 8), "ann"),
        ):
            with pytest.raises(Status) as refused:
                await ask(method, request, name)
            assert errors.is_refusal(refused.value)


async def backup_ages_s(channel):
    """Return the ages that the server and the nodes behind it know, rounded down to 1000 s."""
    report = await channel.unary(LEADER_TABLE["Report"], ReportRequest())
    return {it.backup_age_ms // 1_000_000 * 1000 for it in report.servers}


@both
@pytest.mark.slow
async def test_only_root_reports_the_age_of_the_backup(tmp_path, via):
    async with with_users(tmp_path, via) as (_, channel, tokens):

        async def report(metadata):
            request = usage.BackupAgeReport(age_ms=5_000_000)
            await channel.unary(USAGE["ReportBackupAge"], request, metadata=metadata)

        for metadata in ({}, {"token": tokens["ann"]}):
            with pytest.raises(Status) as refused:
                await report(metadata)
            assert errors.is_refusal(refused.value)
        assert await backup_ages_s(channel) == {0}
        await report({"token": tokens["root"]})
        assert await backup_ages_s(channel) == {5000}


async def test_a_node_learns_whom_a_proxy_serves(tmp_path, monkeypatch):
    monkeypatch.setattr("proxyd.services.usage.WINDOW_S", 0.1)
    async with serving(tmp_path, 1) as members, address_of(members, "proxy") as address:
        async with Client([address], timeout=BOUND_S) as client:
            with trio.fail_after(BOUND_S):
                while True:
                    await client.put("/behind/k", "v")
                    top = await client.top(members.all[0].address)
                    if any(it.client.startswith("connection ") for it in top.prefixes):
                        break
        assert any(it.name.startswith("connection ") and it.via == ["127.0.0.1"] for it in top.clients)
        assert any(it.name == "proxy 127.0.0.1" for it in top.clients)
        with pytest.raises(Status, match="permission denied"):
            await members.all[0].call(USAGE["Report"], top)


@both
@pytest.mark.slow
async def test_sizes_equal_those_of_all_versions(tmp_path, via, monkeypatch):
    monkeypatch.setattr(sizes, "PAGE_ROWS", 7)
    keys = [b"/a/1", b"/a/2", b"/a/b/1", b"/b/\xff\0", b"/b/" + b"long" * 300, b"/top", b"c/1", b"plain"]
    keys += [b"/many/%d" % number for number in range(20)]
    choose, live, history = random.Random(1), {}, {}
    async with a_server(tmp_path, via) as (address, _), Client([address], timeout=BOUND_S) as client:
        for _ in range(60):
            key = choose.choice(keys)
            history[key] = history.get(key, 0) + live.pop(key, 0)
            await client.put(key, bytes(choose.randrange(300)))
            live[key] = (await client.get(key)).kvs[0].ByteSize()

        def expected(name, is_inside):
            inside = [key for key in live if is_inside(key)]
            return name, len(inside), sum(live[key] for key in inside), sum(history[key] for key in inside)

        steps = []
        found = await client.sizes(progress=steps.append)
        folders = [
            expected(it, lambda key, it=it: key.startswith(it)) for it in (b"/a/", b"/b/", b"/many/", b"c/")
        ]
        folders.append(expected(b"", lambda key: key in (b"/top", b"plain")))
        assert found == sorted([it for it in folders if it[1]], key=lambda it: -it[2] - it[3])
        assert (steps == sorted(steps), len(steps) > 8, steps[-1]) == (True, True, 1)
        assert expected(b"/a/b/", lambda key: key == b"/a/b/1") in await client.sizes("/", depth=2)
        before = expected(b"/many/", lambda key: key.startswith(b"/many/"))
        await client.delete("/many/", prefix=True)
        ((name, count, live_bytes, history_bytes),) = await client.sizes("/many/")
        assert (name, count, live_bytes) == (b"/many/", 0, 0)
        assert history_bytes > before[2] + before[3]


@asynccontextmanager
async def a_server_with(directory, via, flag, field, value):
    async with serving(directory, 1, **({field: value} if via == "node" else {})) as members:
        async with address_of(members, via, f"{flag}={value}" + "s" * isinstance(value, float)) as address:
            yield address


@both
async def test_slow_requests_are_logged_without_values(tmp_path, via):
    with capture_logs() as logs:
        async with a_server_with(
            tmp_path, via, "--warning-unary-request-duration", "slow_request_s", 0.0001
        ) as address:
            async with connect(address) as channel, Client([address], timeout=BOUND_S) as client:
                await channel.unary(KV["Put"], put_request("stock\n", "secret"), wait_for_ready=True)
                await client.delete("library/", prefix=True)
    lines = {it.get("key"): it for it in logs if it["event"] == "slow request"}
    put, delete = lines["stock\n"], lines["library/"]
    assert (put["operation"], put["request_bytes"], put["client"]) == (
        "Put",
        16,
        f"connection {put['address']}",
    )
    assert put["took_ms"] == pytest.approx(put["queued_ms"] + put["executing_ms"], abs=0.2)
    assert (delete["operation"], delete["range_end"]) == ("DeleteRange", "library0")
    assert "secret" not in repr(logs)


async def test_slow_entries_and_reads_are_logged(tmp_path):
    with capture_logs() as logs:
        async with serving(tmp_path, 1, slow_apply_s=1e-9) as members:
            await members.all[0].call(KV["DeleteRange"], delete_request("a/", prefix=True))
            await members.all[0].call(KV["Range"], range_request("b/", prefix=True))
    found = [
        (it.get("operation"), it.get("key")) for it in logs if it["event"] == "apply request took too long"
    ]
    assert {("DeleteRange", "a/"), ("Range", "b/")} <= set(found)


@both
@pytest.mark.slow
async def test_the_audit_log_has_each_change_sign_in_and_refusal(tmp_path, via):
    path = tmp_path / "audit.jsonl"
    async with a_server_with(tmp_path, via, "--audit-log", "audit_log", path) as address:
        async with Client([address], timeout=BOUND_S) as client:
            await client.put("k", "secret")
            for name in ("root", "ann"):
                await client.call_once(AUTH["UserAdd"], auth.AuthUserAddRequest(name=name, password="secret"))
            await client.call_once(
                AUTH["UserGrantRole"], auth.AuthUserGrantRoleRequest(user="root", role="root")
            )
            await client.call_once(AUTH["AuthEnable"], auth.AuthEnableRequest())
        async with Client([address], user="root", password="secret", timeout=BOUND_S) as root:
            await root.get("k")
            await root.txn(success=[range_request("k")])
            await root.txn(
                [compare("k", "version", "=", 0)],
                [put_request("not", "run")],
                [put_request(b"\xff\n", "secret")],
            )
            await root.call_once(KV["DeleteRange"], delete_request("k", prefix=True, prev_kv=True))
        async with Client([address], user="ann", password="secret", timeout=BOUND_S) as ann:
            with pytest.raises(KeyValueError):
                await ann.get("hidden")
            with pytest.raises(KeyValueError):
                await ann.call_once(
                    AUTH["Authenticate"], auth.AuthenticateRequest(name="root", password="secret?")
                )
    assert "secret" not in path.read_text()
    assert path.stat().st_mode & 0o777 == 0o600
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert all(it["address"].startswith("127.0.0.1:") and it["time"].endswith("Z") for it in lines)
    assert [
        (it["user"], it["operation"], [key["key"] for key in it["keys"]], it["result"], it.get("revision"))
        for it in lines
        if it["keys"]
    ] == [
        ("", "Put", ["k"], "ok", 2),
        ("root", "Txn", ["\\xff\n"], "ok", 3),
        ("root", "DeleteRange", ["k"], "ok", 4),
        ("ann", "Range", ["hidden"], "refused", None),
    ]
    named = {(it["operation"], it["name"], it["result"]) for it in lines if "name" in it}
    assert named >= {
        ("UserAdd", "ann", "ok"),
        ("Authenticate", "ann", "ok"),
        ("Authenticate", "root", "refused"),
    }


async def test_an_audit_log_that_cannot_be_written_says_how_much_is_missing(tmp_path):
    path = tmp_path / "gone" / "audit.jsonl"
    with pytest.raises(ConfigurationError, match="cannot be written"):
        check_audit_log(path)
    audit, record = AuditLog(path), (Caller("", "", ""), "Put", put_request("k", "").SerializeToString())
    audit.add(*record, b"")
    await audit._flush()
    path.parent.mkdir()
    path.write_text('{"torn')
    audit.add(*record, Status(errors.CANCELLED, "the client disconnected"))
    await audit._flush()
    _, gap, line = path.read_text().splitlines()
    assert (json.loads(gap)["dropped"], json.loads(line)["result"], audit.dropped) == (1, "unknown", 1)


@pytest.mark.parametrize(
    ("direct_rate", "address", "via"), [(900, "direct:1", []), (10, "proxied:1", ["p1"])]
)
def test_top_shows_the_way_that_most_calls_of_a_user_take(direct_rate, address, via):
    rows = {"user ann": ClientUsage(name="user ann", address="direct:1", calls_per_second=direct_rate)}
    report = TopResponse(clients=[ClientUsage(name="user ann", address="proxied:1", calls_per_second=20)])
    _merge(rows, {}, {"proxy p1": report})
    assert (rows["user ann"].address, list(rows["user ann"].via)) == (address, via)


@both
@pytest.mark.parametrize("caller", ["stock client", "library"])
async def test_denied_calls_are_logged_at_a_bounded_rate_without_an_audit_log(
    tmp_path, monkeypatch, via, caller
):
    monkeypatch.setattr(slow_log, "SLOW_INTERVAL_S", 1e6)
    monkeypatch.setattr(slow_log, "LINES_PER_CLIENT_MAX", 3)
    async with with_users(tmp_path, via) as (call, channel, _):
        async with Client([channel.served_at], user="ann", password="of ann", timeout=BOUND_S) as client:

            async def send(request):
                execute = client.execute_put if isinstance(request, rpc.PutRequest) else client.execute_range
                await (execute(request) if caller == "library" else call("ann", request))

            with capture_logs() as log:
                await send(rpc.PutRequest(key=b"a/k", value=b"secret"))
                for request in (
                    rpc.RangeRequest(key=b"b/k"),
                    *[rpc.PutRequest(key=b"b/k", value=b"secret")] * 9,
                ):
                    with pytest.raises((Status, KeyValueError)):
                        await send(request)
    lines = [line for line in log if line["event"] == "call denied" and line["client"] == "user ann"]
    assert {(line["operation"], line["key"]) for line in lines} == {("Range", "b/k"), ("Put", "b/k")}
    assert len(lines) == 3 * (2 if via == "proxy" else 1), "a node logs what a proxy passes on"
    assert all(line["address"].startswith("127.0.0.1:") for line in lines)
    assert "secret" not in str(lines)
