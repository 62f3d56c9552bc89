"""The three clients agree, in their methods and in the basics."""

import inspect
import os
import threading
from contextlib import nullcontext
from datetime import timedelta
from functools import partial

import pytest
import trio

from clientctl import aio, election, lock, sync, watch
from clientctl.arguments import configured_client, flags_and_toml
from clientctl.errors import WaitTimeout
from clientctl.job_queue import Queue
from clientctl.requests import put_request
from clientctl.semaphore import Semaphore
from clientctl.tls import Tls
from raftd.testing import Cluster
from tests.support.interruptions import at_line
from tests.support.waiting import BOUND_S
from tests.unit.clientctl.three_clients import CLIENTS, block, done, each_client, following

ONLY_ON_TRIO = {
    # For this project's own programs. Most take callbacks, or times on Trio's clock.
    *("begin_reads", "begin_writes", "continue_session", "keep_lease", "report_backup_age", "watch_request"),
    *(
        "cache_of_range",
        "call_auth",
        "run_worker",
        "job_dispatchers",
        "marker_leases",
        "has_sessions",
        "reports_progress_early",
        "lease_with_txn",
        "first",
        "holding",
        "claim",
        "receive_all",
        "start",
        "created",
        "end",
    ),
}
OF_A_SUBSCRIPTION = {"take", "stage", "position", "created_revision", "creations"}
ONLY_WITH_A_THREAD = {"thread", "on_trio"}
MINUTE = timedelta(minutes=1)


@pytest.fixture(scope="module")
def cluster():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def other(cluster):
    with cluster.client() as client:
        yield client
        client.delete(all_keys=True)


def methods(kind):
    def parameters(it):
        found = inspect.signature(it).parameters.values() if callable(it) else ()
        return [(each.name, each.kind, each.default) for each in found]

    return {name: parameters(it) for name, it in inspect.getmembers(kind) if not name.startswith("_")}


@pytest.mark.parametrize("module", [sync, aio])
@pytest.mark.parametrize(
    "on_trio",
    [CLIENTS["trio"], lock.Mutex, Semaphore, Queue, election.Election, election.Leadership, watch.Watch],
)
def test_the_same_methods_with_the_same_arguments(module, on_trio):
    internal = ONLY_ON_TRIO | (OF_A_SUBSCRIPTION if on_trio is watch.Watch else set())
    expected = {name: it for name, it in methods(on_trio).items() if name not in internal}
    found = methods(getattr(module, on_trio.__name__))
    extra = ONLY_WITH_A_THREAD | ({"close"} - expected.keys())
    assert {name: it for name, it in found.items() if name not in extra} == expected


@pytest.mark.parametrize("kind", CLIENTS.values())
def test_every_duration_is_declared_as_one(kind):
    for _, method in inspect.getmembers(kind, inspect.isfunction):
        for name, parameter in inspect.signature(method).parameters.items():
            if name in ("timeout", "dial_timeout", "ttl", "seconds", "stale_after"):
                assert "timedelta" in str(parameter.annotation), (method, name)


@each_client
@pytest.mark.slow
async def test_a_value_and_a_prefix(client, cluster, other):
    stored = {b"p/%03d" % number: b"%d" % number for number in range(130)}  # more than the first page
    for key, value in {**stored, b"p0": b"", b"p": b"outside"}.items():
        other.put(key, value)
    assert [await done(client.get_value(key)) for key in ("p/007", "p0", "absent")] == [b"7", b"", None]
    assert list((await done(client.get_dict("p/"))).items()) == list(stored.items())
    assert await done(client.get_dict("absent")) == {}
    assert (await done(client.sizes("p/")))[0].keys == len(stored)
    assert (await done(client.top(cluster.endpoint))).ByteSize()


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(("ttl", "granted"), [(30, 30), (30.0, 30), (29.1, 30), (MINUTE, 60)])
@each_client
async def test_a_ttl_as_people_type_it(client, cluster, other, ttl, granted):
    await done(client.put("k", "v", ttl=ttl))
    async with (
        block(client.lease(ttl)) as lease,
        block(client.lock("l", ttl=ttl)) as held,
        block(client.election("e", ttl=ttl).campaign()) as leadership,
    ):
        leases = [
            other.get("k").kvs[0].lease,
            await done(client.lease_grant(ttl)),
            lease,
            held.lease,
            leadership.lease,
        ]
        assert {other.lease_time_to_live(it).grantedTTL for it in leases} == {granted}


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("ttl", [-1, -0.5, -MINUTE, float("nan"), float("inf"), "30"])
@each_client
async def test_a_bad_ttl_is_named(client, cluster, other, ttl):
    with pytest.raises((TypeError, ValueError), match="ttl"):
        await done(client.put("k", "v", ttl=ttl))
    with pytest.raises((TypeError, ValueError), match="ttl"):
        await done(client.lock("l", ttl=ttl).acquire())
    assert other.get_dict("") == {}


@each_client
async def test_timeouts_as_timedeltas(client, cluster):
    async with block(type(client)(cluster.endpoints, timeout=MINUTE, dial_timeout=MINUTE)) as client:
        revision = (await done(client.put("k", "v"))).header.revision
        assert await done(client.get_dict("k", timeout=MINUTE))
        assert await done(client.status(cluster.endpoint, timeout=MINUTE))
        assert await done(client.member_list(timeout=MINUTE))
        assert await following(client.every("s", seconds=timedelta(milliseconds=1)))
        async with block(client.cache("k", stale_after=MINUTE)) as cache:
            assert await done(cache.wait(revision, timeout=MINUTE))
        async with block(client.watch("k", timeout=MINUTE)) as events:
            with pytest.raises(WaitTimeout, match=r"after 0\.001 s"):
                await done(events.receive(timeout=timedelta(milliseconds=1)))


@each_client
async def test_endpoints_in_one_string(client, cluster):
    async with block(type(client)(f"{cluster.endpoint}, {cluster.url}")) as client:
        assert client.endpoints == (cluster.endpoint, cluster.url)
        assert (await done(client.member_list())).members


@each_client
async def test_a_default_is_for_a_missing_key_only(client, cluster, other):
    other.put("empty", "")
    assert [await done(client.get_value(key, 7)) for key in ("empty", "absent")] == [b"", 7]


@pytest.mark.sample(first=1)
@pytest.mark.parametrize(
    "write",
    [
        lambda client: client.put("k", "new"),
        lambda client: client.delete("k"),
        lambda client: client.txn([], [put_request("k", "new")]),
        lambda client: client.update("k", bytes.upper),
    ],
    ids=["put", "delete", "txn", "update"],
)
@each_client
async def test_a_watch_sees_what_its_client_does_next(client, cluster, other, write):
    """The client has a session already, while the watch still needs its connection."""
    await done(client.put("k", "old"))
    events = client.watch("k")
    await done(write(client))
    revision = other.get("k").header.revision
    other.put("k", "later")
    assert (await following(events)).kv.mod_revision == revision


def test_a_blocking_watch_sees_what_any_client_does_next(cluster, other):
    events = cluster.client().watch("k")
    other.put("k", "first")
    assert events.receive(timeout=BOUND_S).events[0].kv.value == b"first"


@each_client
async def test_every_object_says_what_it_is(client, cluster):
    lock, semaphore, queue = client.lock("my lock"), client.semaphore("my pool", 2), client.queue("my jobs")
    election = client.election("my election")
    job_id = await done(queue.put("x"))
    async with (
        block(lock) as held,
        block(queue.take()) as job,
        block(election.campaign()) as leadership,
        block(client.cache("my cache")) as cache,
        block(client.watch("my key")) as events,
    ):
        for thing, sign in (
            (client, cluster.endpoint),
            (cluster, cluster.endpoint),
            (cluster.members[0], "leader"),
            (lock, "'my lock', held"),
            (held, "my lock/"),
            (held.lease, f"{held.lease.id:x}"),
            (semaphore, "my pool"),
            (queue, "my jobs"),
            (job, job_id),
            (election, "my election"),
            (election.observe(), "my election"),
            (leadership, "my election/"),
            (cache, "'my cache', 0 keys"),
            (events, "my key"),
            (client.every("my schedule", seconds=60), "'my schedule', every 60"),
        ):
            assert sign in repr(thing)


@each_client
async def test_a_closed_watch_delivers_nothing(client, cluster, other):
    first = min(other.put("k", str(number)).header.revision for number in range(5))
    async with block(client.watch("k", start_revision=first)) as events:
        await following(events)
        events.close()
        with pytest.raises(trio.ClosedResourceError):
            await done(events.receive())
        if not isinstance(events, watch.Watch):
            assert (
                next(events, None) if isinstance(events, sync.Watch) else await anext(events, None)
            ) is None


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("kind", ["watch", "pages", "leaders"])
def test_an_interrupted_step_loses_no_item(other, kind):
    """The interruption comes at each line in turn, and only once the client's thread has the result."""

    def interrupt():
        other.get("k")
        raise KeyboardInterrupt

    number, has_more_lines = 0, True
    while has_more_lines:
        number, got = number + 1, []
        revision = other.put("k/1", "v").header.revision
        items = {
            "watch": other.watch("k/1", start_revision=revision),
            "pages": other.get_pages("k/1"),
            "leaders": other.election("k").observe(),
        }[kind]
        has_more_lines = at_line(number, interrupt, lambda got=got, items=items: got.append(next(items)))
        if not got:
            watchdog = threading.Timer(BOUND_S, other.close)
            watchdog.start()
            assert next(items, None) is not None, number
            watchdog.cancel()
        items.close()
    assert number > 20


@pytest.fixture
def installed(tmp_path, monkeypatch):
    for name in [it for it in os.environ if it.startswith(("CLIENTCTL_", "ETCDCTL_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(flags_and_toml, "INSTALLED_FILE", str(tmp_path / "clientctl.toml"))
    return tmp_path / "clientctl.toml"


@each_client
async def test_a_client_from_the_machines_file(client, cluster, installed):
    installed.write_text(f'endpoints = "{cluster.endpoint}"\r\n', encoding="utf-8-sig")
    async with block(type(client).from_config()) as configured:
        assert await done(configured.get_value("k")) is None


def test_endpoints_that_need_certificates_get_the_machines_in_any_shell(installed, monkeypatch):
    installed.write_text('endpoints = "https://a:1"\ncacert = "ca"\n')
    monkeypatch.setenv("CLIENTCTL_ENDPOINTS", "https://b:1")
    arguments = configured_client.arguments_of(None, None, "", "")
    assert (arguments["endpoints"], arguments["tls"]) == (("https://b:1",), Tls("ca"))


def test_a_file_without_endpoints_hides_no_other_source(installed, tmp_path, monkeypatch):
    (common := tmp_path / "common.toml").write_text('timeout = "30s"\n')
    (other := tmp_path / "other.toml").write_text('endpoints = "other:1"\n')
    installed.write_text('endpoints = "machine:1"\n')
    for variable, value, expected in (
        ("CLIENTCTL_CONFIG_FILE", common, "machine:1"),
        ("CLIENTCTL_CONFIG_FILE", other, "other:1"),
        ("CLIENTCTL_ENDPOINTS", "variable:1", "variable:1"),
    ):
        monkeypatch.setenv(variable, str(value))
        arguments = configured_client.arguments_of(common, None, "", "")
        assert (arguments["endpoints"], arguments["timeout"]) == ((expected,), 30)


def test_the_precedence_of_settings(installed, tmp_path, monkeypatch):
    def found(*names, path=None, user="", password=""):
        arguments = configured_client.arguments_of(path, None, user, password)
        return [arguments[name] for name in names]

    assert found("endpoints", "dial_timeout") == [("127.0.0.1:2379",), float("inf")]
    installed.touch(0o600)
    installed.write_text('endpoints = "a:1"\ncacert = "ca"\nuser = "ann:secret"\ncommand-timeout = "1m"\n')
    assert found("endpoints", "tls", "user", "password", "timeout") == [
        ("a:1",),
        Tls("ca"),
        "ann",
        "secret",
        60,
    ]
    assert found("user", "password", user="bob", password="own") == ["bob", "own"]
    with pytest.raises(ValueError, match="'bob' needs a password"):
        found(user="bob")
    (tmp_path / "other.toml").write_text('endpoints = "b:1"\n')
    monkeypatch.setenv("CLIENTCTL_CONFIG_FILE", str(tmp_path / "other.toml"))
    assert found("endpoints", "user") == [("b:1",), ""]
    assert found("endpoints", path=installed) == [("a:1",)]
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "c:1")
    assert found("endpoints") == [("c:1",)]
    assert found("endpoints", path=installed) == [("a:1",)]
    monkeypatch.setenv("CLIENTCTL_ENDPOINTS", "d:1,e:1")
    assert found("endpoints") == [("d:1", "e:1")]


@pytest.mark.parametrize("prefix", ["CLIENTCTL", "ETCDCTL"])
def test_a_named_file_sets_aside_the_variables_of_another_cluster(tmp_path, monkeypatch, prefix):
    (file := tmp_path / "test.toml").write_text('endpoints = "test:1"\n')
    alone = configured_client.arguments_of(file, None, "", "")
    production = {"ENDPOINTS": "production:1", "USER": "root", "PASSWORD": "secret", "DISCOVERY_SRV": "x"}
    production |= {"CACERT": "ca", "CERT": "crt", "KEY": "key", "INSECURE_TRANSPORT": "false"}
    for name, value in (*production.items(), ("CONFIG_FILE", "absent.toml"), ("DIAL_TIMEOUT", "7s")):
        monkeypatch.setenv(f"{prefix}_{name}", value)
    assert configured_client.arguments_of(file, None, "", "") == alone | {"dial_timeout": 7}
    with pytest.raises(ValueError, match="needs a password"):
        configured_client.arguments_of(file, None, "root", "")
    for name in ("ENDPOINTS", "USER"):
        monkeypatch.delenv(f"{prefix}_{name}")
    assert configured_client.arguments_of(file, None, "ann", "")["password"] == "secret"


@each_client
async def test_an_empty_name_selects_nothing(client, cluster):
    calls = (client.lock, client.election, client.queue, type(client).from_config)
    for call in (*calls, partial(client.semaphore, limit=2), partial(client.every, seconds=1)):
        with pytest.raises(ValueError, match="is empty"):
            call("")


@each_client
async def test_a_condition_has_no_truth_value(client, cluster):
    await done(client.queue("jobs").put("job"))
    ticks = client.every("schedule", seconds=0.01)
    tick = await following(ticks)
    for holding in (client.lock("lock"), client.election("leader").campaign(), client.queue("jobs").take()):
        async with block(holding) as holder:
            assert await done(client.txn([holder.held]))
            with pytest.raises(TypeError, match=r"client\.txn.*lost"):
                bool(holder.held)
    with pytest.raises(TypeError):
        bool(tick.held)


@each_client
async def test_get_dict_finds_a_key_as_str(client, cluster):
    await done(client.put("flags/é", "on"))
    found = await done(client.get_dict("flags/"))
    assert found == {"flags/é".encode(): b"on"}
    for view in (found, found.copy()):
        assert (view.get("flags/é"), view["flags/é"], view.get("flags/b")) == (b"on", b"on", None)
        assert "flags/é" in view
        assert view.keys() & {"flags/é"}
    assert (found.pop("flags/é", None), found) == (b"on", {})


@each_client
@pytest.mark.parametrize("seconds", [0, -0.5, -1, -2])
async def test_no_computed_duration_means_forever(client, cluster, other, seconds):
    for duration in (seconds, timedelta(seconds=seconds)):
        with pytest.raises(ValueError, match="ttl must"):
            await done(client.put("key", "value", ttl=duration))
        with other.lock("taken"):
            for guard in (client.lock("taken"), client.semaphore("taken", 1)):
                with pytest.raises(ValueError, match="negative") if seconds else nullcontext():
                    assert not await done(guard.acquire(timeout=duration))
    assert not other.get("key")


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("CLIENTCTL_CONFIG_FILE", "absent.toml", "absent.toml"),
        ("CLIENTCTL_CONFIG_FILE", "", "CLIENTCTL_CONFIG_FILE: must name a file"),
        ("CLIENTCTL_ENDPOINTS", "", "CLIENTCTL_ENDPOINTS: must name at least one endpoint"),
        ("CLIENTCTL_TIMEOUT", "soon", "CLIENTCTL_TIMEOUT: 'soon' is not"),
        ("ETCDCTL_INSECURE_TRANSPORT", "false", "no certificates are set"),
    ],
)
def test_a_bad_setting_is_named(installed, monkeypatch, variable, value, message):
    monkeypatch.setenv(variable, value)
    with pytest.raises(ValueError, match=message):
        sync.Client.from_config()
