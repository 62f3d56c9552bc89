"""`export` and `import`, against a node in memory."""

import base64
import codecs
import errno
import gzip
import io
import itertools
import json
import os
import tracemalloc
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from clientctl.cli.keys.bulk import calls, export_output, json_stream, key_files, loading
from clientctl.cli.output import streams
from clientctl.config import LeaseLimits
from clientctl.main import run
from clientctl.recipes.queue import positions
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2 as rpc
from raftd.shared.session.messages import Kind
from tests.unit.clientctl.servers import Store

# Without sessions, every call passes `Node.unary`.
pytestmark = pytest.mark.parametrize("clientctl", ["etcd"], indirect=True)

DATA = st.binary() | st.text().map(str.encode)
KEYS = st.dictionaries(
    DATA.filter(bool), st.tuples(DATA, st.none() | st.integers(2, 5)), min_size=1, max_size=8
)


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    monkeypatch.setattr(calls, "LeaseLimits", lambda: LeaseLimits(renewal_pause_min_s=0))


@pytest.fixture
def leases(clientctl, monkeypatch):
    """Have the node serve leases. Return the TTL of each that exists."""
    node, unary, ttls = clientctl.node, clientctl.node.unary, {}

    def serve(method, request):
        match method:
            case "LeaseGrant":
                reply = node.write(Kind.LEASE_GRANT, request, rpc.LeaseGrantResponse())
                ttls[request.ID] = request.TTL
                return reply
            case "LeaseRevoke":
                ttls.pop(request.ID, None)
                return node.write(Kind.LEASE_REVOKE, request, rpc.LeaseRevokeResponse())
            case "LeaseTimeToLive":
                keys = [key for key, pair in pairs(clientctl).items() if pair.lease == request.ID]
                ttl = ttls.get(request.ID, 0)
                return rpc.LeaseTimeToLiveResponse(TTL=ttl or -1, grantedTTL=ttl, keys=keys)
        return unary(method, request)

    monkeypatch.setattr(node, "unary", serve)
    return ttls


def expiring(**ttls):
    return "\n".join(json.dumps({"key": key, "value": "v", "ttl": ttl}) for key, ttl in ttls.items()).encode()


def lines(**values):
    return "".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in values.items()).encode()


def many(count, value="v"):
    return {f"k{number:04}": value for number in range(count)}


def pairs(clientctl):
    return {
        pair.key: pair for pair in clientctl.node.store.read(rpc.RangeRequest(key=b"\0", range_end=b"\0")).kvs
    }


def values(clientctl):
    return {key.decode(): pair.value.decode() for key, pair in pairs(clientctl).items()}


def export_of(clientctl, leases, wanted):
    """Return the export of a cluster with these values and TTLs, and leave an empty cluster."""
    clientctl.node.store = Store()
    for lease, (key, (value, ttl)) in enumerate(wanted.items(), 1):
        if ttl:
            clientctl.node.unary("LeaseGrant", rpc.LeaseGrantRequest(ID=lease, TTL=ttl))
        clientctl.node.unary("Put", rpc.PutRequest(key=key, value=value, lease=lease if ttl else 0))
    status, exported = clientctl("export", "", "--leased")
    assert status == 0
    clientctl.node.store = Store()
    leases.clear()
    return exported


def read(content, format="jsonl"):
    return [record[:3] for record in key_files.records_in(io.BytesIO(content), format)]


def intercept(clientctl, monkeypatch, before):
    """Call `before` ahead of each call. It gets the puts of a transaction, and whether they can run."""
    unary = clientctl.node.unary

    def intercepted(method, request):
        if method == "Txn":
            puts = [operation.request_put for operation in request.success]
            if any(put.key for put in puts):
                guard = request.compare[0]
                before(puts, guard.result == rpc.Compare.EQUAL and guard.mod_revision < 1 << 62)
        elif method == "Put":
            before([request], not request.lease)
        return unary(method, request)

    monkeypatch.setattr(clientctl.node, "unary", intercepted)
    return unary


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=40, deadline=None)
@given(KEYS)
def test_any_keys_values_and_ttls_survive_the_round_trip(clientctl, leases, wanted):
    exported = export_of(clientctl, leases, wanted)
    assert exported.count(b"\n") == len(wanted)
    counts = b"%d created, 0 replaced, 0 unchanged\n" % len(wanted)
    assert clientctl("import", "-", stdin=exported) == (0, counts)
    assert {key: (it.value, leases.get(it.lease)) for key, it in pairs(clientctl).items()} == wanted
    assert set(leases) <= {pair.lease for pair in pairs(clientctl).values()}
    assert clientctl("export", "", "--leased") == (0, exported)
    assert clientctl("import", "-", "--dry-run", stdin=exported) == (0, b"")


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=40, deadline=None)
@given(KEYS, st.data())
def test_a_damaged_file_gives_what_it_now_means_or_nothing(clientctl, leases, wanted, data):
    whole = export_of(clientctl, leases, wanted)
    start = data.draw(st.integers(0, len(whole)))
    rest = data.draw(st.just(b"") | st.binary(max_size=2).map(lambda new: new + whole[start + 1 :]))
    damaged = whole[:start] + rest
    if (status := clientctl("import", "-", stdin=damaged)[0]) == 2:
        assert (pairs(clientctl), leases) == ({}, {})
        return
    meant, text = {}, damaged.decode().strip()
    while text:
        record, end = json.JSONDecoder().raw_decode(text)
        key, value = (
            record[name].encode() if name in record else base64.b64decode(record[f"{name}_base64"])
            for name in ("key", "value")
        )
        meant[key], text = (value, record.get("ttl")), text[end:].strip()
    assert status == 0
    assert {key: (it.value, leases.get(it.lease)) for key, it in pairs(clientctl).items()} == meant


def test_text_stays_readable_and_in_order(clientctl):
    for key, value in ("c/色", '青 "x"'), ("c/a", "\udcff"), ("d", "other"):
        clientctl("put", key, value)
    expected = '{"key": "c/a", "value_base64": "/w=="}\n{"key": "c/色", "value": "青 \\"x\\""}\n'
    assert clientctl("export", "c/") == (0, expected.encode())


@pytest.mark.parametrize("pages", [0, 1])
def test_nothing_is_imported_from_a_failed_or_killed_export(clientctl, monkeypatch, pages):
    clientctl("import", "-", stdin=lines(**many(300)))
    unary, answers = clientctl.node.unary, iter(range(pages))

    def compacted(method, request):
        if next(answers, None) is None:
            raise errors.COMPACTED.status()
        return unary(method, request)

    with monkeypatch.context() as patch:
        patch.setattr(clientctl.node, "unary", compacted)
        status, exported = clientctl("export", "")
    assert (status, exported.count(b"\n")) == (3, 100 * pages + 1)
    clientctl.node.store = Store()
    assert clientctl("import", "-", stdin=exported) == (2, b"")
    assert "the export has failed" in clientctl.stderr
    if pages:
        assert clientctl("import", "-", stdin=exported.rpartition(b"}\n{")[0]) == (2, b"")
    assert not pairs(clientctl)


def test_no_write_of_an_export_but_the_last_leaves_complete_lines(clientctl, monkeypatch):
    clientctl("import", "-", stdin=lines(**{f"k{number:03}": "}" * number for number in range(150)}))
    whole, writes = clientctl("export", "")[1], []
    monkeypatch.setattr(export_output, "write", writes.append)
    monkeypatch.setattr(export_output, "_ATOMIC_WRITE_BYTES", 16)
    clientctl("export", "")
    assert (b"".join(writes), max(map(len, writes))) == (whole, 16)
    for end in itertools.accumulate(map(len, writes[:-1])):
        assert b"\n" not in whole[end - 1 : end + 1]


@pytest.mark.parametrize("earlier", [b"", lines(old="1")], ids=["new", "appended"])
@pytest.mark.parametrize("room", [0, 1, 95, 96, 319])
def test_nothing_is_imported_from_an_export_that_filled_its_disk(
    clientctl, monkeypatch, tmp_path, earlier, room
):
    clientctl("import", "-", stdin=lines(**many(10, "vv")))
    assert len(clientctl("export", "")[1]) == 10 * 32
    (path := tmp_path / "keys").write_bytes(earlier)
    write = os.write

    def write_what_fits(descriptor, data):
        if not os.path.samestat(os.fstat(descriptor), path.stat()):
            return write(descriptor, data)
        if not (left := len(earlier) + room - path.stat().st_size):
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, data[:left])

    with path.open("a") as file, monkeypatch.context() as patch:
        patch.setattr("sys.stdout", file)
        patch.setattr(os, "write", write_what_fits)
        patch.setattr(export_output, "write", write_spooled)
        assert run(["export", ""]) == 3
    assert path.read_bytes().startswith(earlier)
    if room or not earlier:
        assert clientctl("import", str(path)) == (2, b"")
        assert ("incomplete" if room else "empty") in clientctl.stderr


def write_spooled(data):
    """Write through `os.write`, also outside of the client's block."""
    with streams.spooled():
        streams.write(data)


FILES = {
    "jsonl": '{"key": "a", "value": "é"}\n\n  {"value": "[1.10, null]", "key_base64": "Yg=="}',
    "object": '{\n  "a": "é",\n  "b": [\n    1.10,\n    null\n  ]\n}\n',
    "etcdctl": '{"header":{"cluster_id":1},"kvs":[{"key":"YQ==","value":"w6k="},\n'
    '{"key":"Yg==","value":"WzEuMTAsIG51bGxd"},{"key":"Yw==","lease":7}],"count":3}\n',
}


@pytest.mark.parametrize("format", FILES)
@pytest.mark.parametrize(
    "saved",
    [str.encode, lambda text: codecs.BOM_UTF8 + f"\n{text}\n\n".replace("\n", "\r\n").encode()],
    ids=["plain", "as on Windows"],
)
def test_each_format_as_people_save_it(clientctl, tmp_path, format, saved):
    (file := tmp_path / "keys").write_bytes(saved(FILES[format]))
    assert clientctl("import", str(file), f"--format={format}", "--prefix=p/")[0] == 0
    assert values(clientctl) == {"p/a": "é", "p/b": "[1.10, null]"}
    assert ("left out: 1" in clientctl.stderr) == (format == "etcdctl")


@pytest.mark.parametrize(
    ("given", "right"), [(one, other) for one in FILES for other in FILES if one != other]
)
def test_a_file_of_another_kind_names_its_flag(clientctl, given, right):
    assert clientctl("import", "-", f"--format={given}", stdin=FILES[right].encode()) == (2, b"")
    assert f"--format {right}" in clientctl.stderr


@pytest.mark.parametrize("given", ["jsonl", "object"])
def test_the_output_of_etcdctl_is_recognized_when_it_is_indented(clientctl, given):
    indented = json.dumps(json.loads(FILES["etcdctl"]), indent=2, sort_keys=True).encode()
    assert clientctl("import", "-", f"--format={given}", stdin=indented) == (2, b"")
    assert "--format etcdctl" in clientctl.stderr
    assert clientctl("import", "-", "--format=etcdctl", stdin=indented)[0] == 0


PAIR = {"key": "YQ==", "value": "NQ=="}


def dump(**members):
    return json.dumps({"header": {"revision": 1}, **members}).encode()


@pytest.mark.parametrize("read_bytes", [17, 18, 19, 1000])
@pytest.mark.parametrize(
    ("format", "content"),
    [
        ("jsonl", b'{\n  "key": "a",\n  "value": "5"\n}\n'),
        ("jsonl", b'[] \xef\xbb\xbf[{"value": 5, "key": "a"}]'),
        ("consul", b'[\n\t{\n\t\t"key": "a",\n\t\t"flags": 0,\n\t\t"value": "NQ=="\n\t}\n]\n'),
        ("etcdctl", dump(kvs=[PAIR | {"lease": "0"}], more=False, count="1")),
        ("object", b'{"a"' + b" " * 99 + b":5}"),
    ],
    ids=["indented", "arrays", "Consul", "defaults", "spaces"],
)
def test_json_as_people_have_it_is_read_only_if_whole(clientctl, monkeypatch, format, content, read_bytes):
    monkeypatch.setattr(json_stream, "READ_BYTES", read_bytes)
    assert read(content, format) == [(b"a", b"5", 0)]
    for end in range(len(content.rstrip())):
        with pytest.raises(key_files.BadFile):
            read(content[:end], format)


def test_consuls_values_are_decoded_with_and_without_flags(clientctl):
    content = b'[{"key": "a", "flags": 0, "value": "MQ=="}, {"key": "b", "value": "Mg=="}]'
    assert read(content, "consul") == [(b"a", b"1", 0), (b"b", b"2", 0)]


def test_a_value_may_span_two_reads(clientctl, monkeypatch):
    for read_bytes in range(17, 80):
        monkeypatch.setattr(json_stream, "READ_BYTES", read_bytes)
        content = rb'{"a": -1.50e+300000000000000000000, "b": "\ud83d\ude00\ud83d\ude00", "c": true}'
        assert [value for _, value, _ in read(content, "object")] == [
            b"-1.50e+300000000000000000000",
            "\U0001f600".encode() * 2,
            b"true",
        ]


@pytest.mark.parametrize(
    ("format", "start", "filler"),
    [("jsonl", b'{"key": "', b"x"), ("object", b'{"a": [', b"[],"), ("etcdctl", b"", b"\n")],
)
def test_memory_does_not_grow_with_a_bad_file(clientctl, monkeypatch, format, start, filler):
    monkeypatch.setattr(json_stream, "VALUE_TEXT_BYTES_MAX", 1 << 18)
    content = start + filler * (4 << 20)
    tracemalloc.start()
    try:
        with pytest.raises(key_files.BadFile, match=r"(larger|longer) than|empty"):
            read(content, format)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("value", ['"\U0001f600%s"', '["\U0001f600%s"]'], ids=["string", "array"])
def test_a_value_past_the_limit_is_refused_before_it_is_decoded(clientctl, monkeypatch, value):
    monkeypatch.setattr(key_files, "VALUE_BYTES_MAX", 1 << 18)
    content = f'{{"a": {value % ("x" * (1 << 20))}}}'.encode()
    tracemalloc.start()
    try:
        with pytest.raises(key_files.BadFile, match=r"is (larger|longer) than"):
            read(content, "object")
        assert tracemalloc.get_traced_memory()[1] < 4 * len(content)
    finally:
        tracemalloc.stop()


def test_a_lack_of_memory_while_reading_has_a_known_outcome(clientctl, monkeypatch):
    def fail(_):
        raise MemoryError

    monkeypatch.setattr(json_stream, "_raw_value", fail)
    assert clientctl("import", "-", stdin=lines(a="1")) == (2, b"")
    assert "out of memory; nothing was changed" in clientctl.stderr


@pytest.mark.parametrize(
    ("format", "content", "complaint"),
    [
        ("jsonl", lines(a="1") + b"\n{", "line 3: "),
        ("jsonl", b"\n\n" + lines(a="1") + lines(a="1"), 'line 4: the key "a" appears more than once'),
        ("jsonl", lines(a="1", **{"": "2"}), "line 2: the key is empty"),
        ("jsonl", lines(a="1") + b'{"key": "b"}', 'line 2: exactly one of "value"'),
        ("jsonl", lines(a="1", b=None), 'line 2: exactly one of "value"'),
        ("jsonl", lines(a="1", b="\ud800"), r"line 2: \ud800 is half of a surrogate pair"),
        ("jsonl", lines(a="\ud800 and so on", b="1"), r"line 1: \ud800 is half of a surrogate pair"),
        ("jsonl", lines(a="\udc00", b="1"), r"line 1: \udc00 is half of a surrogate pair"),
        ("jsonl", lines(a="\U0001f600")[:-2], "line 1: the file is truncated"),
        ("jsonl", gzip.compress(lines(a="1")), "the file is compressed"),
        ("object", b'{"a": 1,\n}', "line 2: invalid JSON: trailing comma"),
        ("jsonl", b"[]", "the input is empty"),
        ("jsonl", b'[{"key": "a", "flags": 0, "value": ""}]', "give --format consul"),
        ("object", b'[{"key": "a", "value": "YQ=="}]', "give --format jsonl; if its values are base64"),
        ("jsonl", b'{"kvs": [{"key": "YQ==", "value": "YQ=="}]}', "--format etcdctl fails too"),
        ("consul", b'[{"key": "a", "flags": 7, "value": ""}]', "Consul's flags cannot be imported"),
        ("consul", b'[{"key": "a", "flags": 0, "value": "?"}]', "Invalid base64"),
        ("etcdctl", dump(kvs=[{"key": "YQ=="}], count=1), "--keys-only"),
        ("etcdctl", dump(kvs=[{"key": "YQ==", "value": "", "mod_revision": "2"}]), "--keys-only"),
        ("etcdctl", dump(kvs=[PAIR], more=True, count=2), "--limit"),
        ("etcdctl", dump(count="2"), "--count-only"),
        ("etcdctl", dump(deleted=1, prev_kvs=[PAIR]), "the output of `del`"),
        ("etcdctl", dump(responses=[{"kvs": [PAIR]}]), "the output of `txn`"),
        ("etcdctl", dump(kvs=[PAIR]) * 2, "more data after its JSON object"),
        ("jsonl", dump(kvs=[PAIR], more=True), "--limit"),
        ("object", b'{"a": {"b": -Infinity}}', "Infinity is not a JSON value"),
        ("object", b'{"a": ["\xe9"]}', "UTF-8"),
        (
            "jsonl",
            lines(a="1") + b'{"key": "b", "value": "", "tll": 5}',
            "line 2: Object contains unknown field",
        ),
        ("jsonl", lines(a="1") + b'{"key": "b", "value": "", "ttl": 0}', "line 2: Expected `int` >= 1"),
        ("jsonl", lines(a="1") + b'{"key": "b", "value": "\xe9"}', "UTF-8"),
        ("jsonl", lines(a="1").decode().encode("utf-16"), "is not UTF-8 text"),
        ("jsonl", b"", "the input is empty"),
        ("object", b"\xef\xbb\xbf\r\n", "the input is empty"),
        ("jsonl", b"a,1\n", "no --format can read this file"),
        ("object", b'{"a": 1,\n"b": {\n},\n"a": 2}', 'line 4: the key "a" appears more than once'),
        ("object", b'{"a": 1,\n"b": NaN}', "line 2: NaN is not a JSON value"),
        ("object", b'{"a": ' + b"[" * 100_000, "line 1: "),
        ("object", b"[]", "expected '{'"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_file_changes_nothing(clientctl, format, content, complaint):
    assert clientctl("import", "-", f"--format={format}", stdin=content) == (2, b"")
    assert complaint in clientctl.stderr
    assert clientctl.node.dialled == 0


def test_a_closed_input_is_a_usage_error(clientctl, monkeypatch):
    monkeypatch.setattr("sys.stdin", None)
    assert run(["import", "-"]) == 2
    assert clientctl.node.dialled == 0


@pytest.mark.parametrize("fault", ["forbidden", "oversized", "different"])
def test_what_the_cluster_would_refuse_is_found_before_the_first_write(clientctl, monkeypatch, fault):
    def judge(puts, _):
        for put in puts:
            if fault == "forbidden" and put.key == b"k0270":
                raise errors.PERMISSION_DENIED_ERROR.status()
            if fault == "oversized" and put.ByteSize() > 100:
                raise errors.REQUEST_TOO_LARGE.status()

    if fault == "different":
        clientctl("put", "k0270", "other")
    before = pairs(clientctl)
    intercept(clientctl, monkeypatch, judge)
    assert clientctl("import", "-", stdin=lines(**many(300) | {"k0270": "v" * 92})) == (3, b"")
    assert clientctl.stderr.startswith('Error: line 271, "k0270": ')
    assert clientctl.stderr.endswith("; nothing was changed\n")
    assert pairs(clientctl) == before


def test_equal_keys_keep_their_revisions_and_others_stay(clientctl):
    clientctl("import", "-", stdin=lines(a="1", b="1", **many(20), z="1"))
    before, file = pairs(clientctl), lines(z="2", a="1", c="1")
    assert clientctl("import", "-", "--dry-run", stdin=file) == (1, b"new\tc\ndifferent\tz\n")
    assert pairs(clientctl) == before
    assert clientctl("import", "-", "--overwrite", stdin=file) == (0, b"1 created, 1 replaced, 1 unchanged\n")
    after = pairs(clientctl)
    assert {key for key in after if after[key] != before.get(key)} == {b"c", b"z"}
    assert clientctl("import", "-", stdin=file) == (0, b"0 created, 0 replaced, 3 unchanged\n")
    assert (clientctl("import", "-", "--dry-run", stdin=file), pairs(clientctl)) == ((0, b""), after)


@pytest.mark.parametrize("others", [1, 20])
def test_the_values_of_other_keys_are_not_fetched(clientctl, monkeypatch, others):
    clientctl("import", "-", stdin=lines(**many(others, "large"), y="1", z="1"))
    unary, traffic = clientctl.node.unary, []

    def recording(method, request):
        traffic.extend((request, unary(method, request)))
        return traffic[-1]

    monkeypatch.setattr(clientctl.node, "unary", recording)
    counts = b"1 created, 2 replaced, 0 unchanged\n"
    assert clientctl("import", "-", "--overwrite", stdin=lines(a="1", y="2", z="3")) == (0, counts)
    assert "large" not in str(traffic)
    assert not any(it.range_end for request in traffic for it in getattr(request, "compare", ()))


@pytest.mark.parametrize("others", [{}, {"w": 9, "x": None, "y": 9}], ids=["alone", "in a batch"])
@pytest.mark.parametrize(("had", "wanted"), [(None, 5), (5, None), (5, 7)])
def test_a_key_that_expires_differs_from_one_that_does_not(clientctl, leases, others, had, wanted):
    clientctl("import", "-", stdin=expiring(a=had, **others))
    file, differs = expiring(a=wanted, **others), not (had and wanted)
    assert clientctl("import", "-", "--dry-run", stdin=file) == (differs, b"different\ta\n" * differs)
    assert clientctl("import", "-", stdin=file)[0] == 3 * differs
    assert clientctl("import", "-", "--overwrite", stdin=file)[0] == 0
    assert leases.get(pairs(clientctl)[b"a"].lease) == (wanted if differs else had)


def test_a_transaction_may_take_longer_than_the_ttl_of_its_keys(clientctl, leases, monkeypatch):
    now = 0

    def take_ten_seconds(puts, can_run):
        nonlocal now
        if can_run:
            now += 10
            for lease in [lease for lease in {put.lease for put in puts} if leases.get(lease, 99) <= 10]:
                unary("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))

    monkeypatch.setattr(loading, "trio", SimpleNamespace(current_time=lambda: now))
    unary = intercept(clientctl, monkeypatch, take_ten_seconds)
    counts = b"3 created, 0 replaced, 0 unchanged\n"
    assert clientctl("import", "-", stdin=expiring(a=2, b=600, c=None)) == (0, counts)
    assert [leases.get(pair.lease) for pair in pairs(clientctl).values()] == [16, 600, None]
    assert len(leases) == 2


@pytest.mark.parametrize("fault", ["rival", "no space", "lost replies"])
def test_no_unused_lease_stays_behind(clientctl, leases, monkeypatch, fault):
    unary, seen = clientctl.node.unary, []

    def faulty(method, request):
        is_write = method == "Txn" and any(it.request_put.lease for it in request.success)
        if is_write and fault == "no space":
            raise errors.NO_SPACE.status()
        if is_write and fault == "rival":
            unary("Put", rpc.PutRequest(key=b"a", value=b"rival"))
        reply = unary(method, request)
        if fault == "lost replies" and (is_write or method == "LeaseGrant") and request not in seen:
            seen.append(request)
            raise Status(errors.UNAVAILABLE, "the connection was lost")
        return reply

    monkeypatch.setattr(clientctl.node, "unary", faulty)
    assert clientctl("import", "-", stdin=expiring(a=5, b=6))[0] == (0 if fault == "lost replies" else 3)
    assert set(leases) == {pair.lease for pair in pairs(clientctl).values()} - {0}
    assert len(leases) == (2 if fault == "lost replies" else 0)


@pytest.mark.parametrize("large", ["key", "value", "leased value"])
@pytest.mark.parametrize("excess", [0, 1])
def test_a_record_is_written_with_its_guard_or_nothing_is(clientctl, leases, monkeypatch, large, excess):
    key, value = ("z" * 600_000, "v" * 20) if large == "key" else ("z", "v" * 600_000)
    ttl = 5 if large == "leased value" else None
    guarded = rpc.TxnRequest(
        compare=[{"key": key.encode(), "target": "MOD", "mod_revision": 2**62}],
        success=[
            {"request_put": {"key": key.encode(), "value": value.encode(), "lease": 2**62 if ttl else 0}}
        ],
    )
    limit = guarded.ByteSize() - excess
    unary = clientctl.node.unary

    def limited(method, request):
        if request.ByteSize() > limit:
            raise errors.REQUEST_TOO_LARGE.status()
        assert not isinstance(request, rpc.PutRequest), "a put without a guard"
        return unary(method, request)

    monkeypatch.setattr(clientctl.node, "unary", limited)
    file = lines(a="1") + json.dumps({"key": key, "value": value, "ttl": ttl}).encode()
    assert clientctl("import", "-", stdin=file)[0] == 3 * excess
    assert ("--max-request-bytes" in clientctl.stderr) == bool(excess)
    assert values(clientctl) == ({} if excess else {"a": "1", key: value})


@pytest.mark.parametrize(
    ("rivals", "counts"),
    [(b"2", b"2 created, 0 replaced, 1 unchanged"), (b"x", b"2 created, 1 replaced, 0 ")],
)
def test_the_counts_leave_out_what_a_rival_did(clientctl, monkeypatch, rivals, counts):
    def rival(puts, can_run):
        if can_run and not pairs(clientctl):
            unary("Put", rpc.PutRequest(key=b"b", value=rivals))

    unary = intercept(clientctl, monkeypatch, rival)
    assert clientctl("import", "-", "--overwrite", stdin=lines(a="1", b="2", c="3"))[1].startswith(counts)


@pytest.mark.parametrize(
    ("position", "status"),
    [
        (positions.ready_position(2, 0), 0),
        (positions.ready_position(3, 0), 3),
        (positions.delayed_position(9, 9), 0),
    ],
    ids=["reached", "ahead", "delayed"],
)
def test_a_job_that_new_ones_would_overtake_is_refused(clientctl, position, status):
    clientctl("put", "other", "1")
    assert clientctl("import", "-", stdin=lines(a="1", **{f"q/jobs/{position.decode()}": "j"}))[0] == status
    assert ("snapshot" in clientctl.stderr, len(pairs(clientctl))) == ((True, 1) if status else (False, 3))


@pytest.mark.parametrize(
    ("key", "flags", "status", "value"),
    [("b", [], 3, "rival"), ("b", ["--overwrite"], 0, "2"), ("bb", [], 0, "2")],
)
def test_a_rival_write_is_replaced_only_with_overwrite(clientctl, monkeypatch, key, flags, status, value):
    def rival(puts, can_run):
        if can_run and (key == "bb" or b"b" not in pairs(clientctl)):
            unary("Put", rpc.PutRequest(key=key.encode(), value=b"rival"))

    unary = intercept(clientctl, monkeypatch, rival)
    assert clientctl("import", "-", *flags, stdin=lines(a="1", b="2", c="3"))[0] == status
    assert values(clientctl)["b"] == value
    assert "the same command" not in clientctl.stderr


def test_an_import_gives_way_to_a_rival_that_never_stops(clientctl, monkeypatch):
    def rival(puts, can_run):
        unary("Put", rpc.PutRequest(key=b"a", value=b"rival"))

    monkeypatch.setattr(loading, "IMPORT_ATTEMPTS_MAX", 3)
    unary = intercept(clientctl, monkeypatch, rival)
    assert clientctl("import", "-", "--overwrite", stdin=lines(a="1"))[0] == 3
    assert "another program keeps writing it" in clientctl.stderr


def test_an_import_ends_in_an_outage_that_lasts(clientctl, monkeypatch):
    def fail(puts, can_run):
        if can_run:
            raise Status(errors.UNAVAILABLE, "the connection was lost")

    monkeypatch.setattr(calls, "IMPORT_RETRY_S", 0)
    intercept(clientctl, monkeypatch, fail)
    assert clientctl("import", "-", stdin=lines(a="1"))[0] == 4
    assert "the connection was lost" in clientctl.stderr


def test_lower_limits_and_lost_replies_fail_nothing(clientctl, monkeypatch):
    unary, calls = clientctl.node.unary, iter(range(10_000))

    def losing(method, request):
        if method == "Txn" and len(request.success) > 50:
            raise errors.TOO_MANY_OPERATIONS.status()
        reply = unary(method, request)
        if method == "Txn" and any(it.request_put.key for it in request.success) and next(calls) % 3 == 0:
            raise Status(errors.UNAVAILABLE, "the connection was lost")
        return reply

    monkeypatch.setattr(clientctl.node, "unary", losing)
    assert clientctl("import", "-", stdin=lines(**many(300))) == (
        0,
        b"300 created, 0 replaced, 0 unchanged\n",
    )
    assert [pair.version for pair in pairs(clientctl).values()] == [1] * 300
    assert "although the reply was lost" in clientctl.stderr


def test_the_same_command_finishes_a_failed_import(clientctl, monkeypatch):
    def fill_up(puts, can_run):
        if can_run and pairs(clientctl):
            raise errors.NO_SPACE.status()

    with monkeypatch.context() as patch:
        patch.setattr("clientctl.cli.keys.bulk.importing.BULK_CALLS_MAX", 1)
        intercept(clientctl, patch, fill_up)
        assert clientctl("import", "-", stdin=lines(**many(300))) == (3, b"")
    assert "at least 128 of 300 keys are in place" in clientctl.stderr
    assert clientctl("import", "-", stdin=lines(**many(300))) == (
        0,
        b"172 created, 0 replaced, 128 unchanged\n",
    )
