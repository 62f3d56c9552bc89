"""`export` and `import`, against a node in memory."""

import codecs
import itertools
import json

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from clientctl.cli.keys.bulk import export, loading
from clientctl.main import run
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.pb import rpc_pb2 as rpc
from tests.unit.clientctl.servers import Store

# Without sessions, every call passes `Node.unary`.
pytestmark = pytest.mark.parametrize("clientctl", ["etcd"], indirect=True)

DATA = st.binary() | st.text().map(str.encode)


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch):
    monkeypatch.setattr(loading, "ROUND_PAUSE_S", 0)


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


def intercept(clientctl, monkeypatch, before):
    """Call `before` ahead of each call. It gets the puts of a transaction, and whether they can run."""
    unary = clientctl.node.unary

    def intercepted(method, request):
        if method == "Txn":
            puts = [operation.request_put for operation in request.success]
            before(puts, request.compare[0].mod_revision > 0)
        return unary(method, request)

    monkeypatch.setattr(clientctl.node, "unary", intercepted)
    return unary


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=40, deadline=None)
@given(st.dictionaries(DATA.filter(bool), DATA, min_size=1, max_size=8))
def test_any_keys_and_values_survive_the_round_trip(clientctl, wanted):
    clientctl.node.store = Store()
    for key, value in wanted.items():
        clientctl.node.unary("Put", rpc.PutRequest(key=key, value=value))
    status, exported = clientctl("export", "")
    assert (status, exported.count(b"\n")) == (0, len(wanted))
    clientctl.node.store = Store()
    assert clientctl("import", "-", stdin=exported) == (
        0,
        b"%d created, 0 replaced, 0 unchanged\n" % len(wanted),
    )
    assert {key: pair.value for key, pair in pairs(clientctl).items()} == wanted
    assert clientctl("export", "") == (0, exported)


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
    monkeypatch.setattr(export, "write", writes.append)
    monkeypatch.setattr(export, "_ATOMIC_WRITE_BYTES", 16, raising=False)
    clientctl("export", "")
    assert (b"".join(writes), max(map(len, writes))) == (whole, 16)
    for end in itertools.accumulate(map(len, writes[:-1])):
        assert b"\n" not in whole[end - 1 : end + 1]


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
    indented = json.dumps(json.loads(FILES["etcdctl"]), indent=2).encode()
    assert clientctl("import", "-", f"--format={given}", stdin=indented) == (2, b"")
    assert "--format etcdctl" in clientctl.stderr
    assert clientctl("import", "-", "--format=etcdctl", stdin=indented)[0] == 0


@pytest.mark.parametrize(
    ("format", "content", "complaint"),
    [
        ("jsonl", lines(a="1") + b"\n{", "line 3: "),
        ("jsonl", b"\n\n" + lines(a="1") + lines(a="1"), 'line 4: the key "a" is repeated'),
        ("jsonl", lines(a="1", **{"": "2"}), "line 2: the key is empty"),
        ("jsonl", lines(a="1") + b'{"key": "b"}', 'line 2: it needs one of "value"'),
        ("jsonl", lines(a="1", b=2), "line 2: Expected `str"),
        ("jsonl", lines(a="1", b="\ud800"), "line 2: "),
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
        ("jsonl", b"a,1\n", "no --format reads such a file"),
        ("object", b'{"a": 1,\n"b": {\n},\n"a": 2}', 'line 4: the key "a" is repeated'),
        ("object", b'{"a": 1,\n"b": NaN}', "line 2: "),
        ("object", b'{"a": ' + b"[" * 100_000, "line 1: "),
        ("object", b"[]", "not a JSON object"),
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


@pytest.mark.parametrize("trouble", ["forbidden", "oversized", "different"])
def test_what_the_cluster_would_refuse_is_found_before_the_first_write(clientctl, monkeypatch, trouble):
    def judge(puts, _):
        for put in puts:
            if trouble == "forbidden" and put.key == b"k0270":
                raise errors.PERMISSION_DENIED_ERROR.status()
            if trouble == "oversized" and len(put.value) > 10:
                raise errors.REQUEST_TOO_LARGE.status()

    if trouble == "different":
        clientctl("put", "k0270", "other")
    before = pairs(clientctl)
    intercept(clientctl, monkeypatch, judge)
    assert clientctl("import", "-", stdin=lines(**many(300) | {"k0270": "v" * 11})) == (3, b"")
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


def test_no_condition_covers_the_many_keys_between_two_of_the_file(clientctl, monkeypatch):
    clientctl("import", "-", stdin=lines(**many(20)))
    unary, compared = clientctl.node.unary, set()

    def recording(method, request):
        if method == "Txn":
            compared.update((condition.key, condition.range_end) for condition in request.compare)
        return unary(method, request)

    monkeypatch.setattr(clientctl.node, "unary", recording)
    assert clientctl("import", "-", stdin=lines(a="1", z="2")) == (0, b"2 created, 0 replaced, 0 unchanged\n")
    assert compared == {(b"a", b""), (b"z", b"")}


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

    monkeypatch.setattr(loading, "IMPORT_RETRY_S", 0)
    intercept(clientctl, monkeypatch, fail)
    assert clientctl("import", "-", stdin=lines(a="1"))[0] != 0
    assert "the connection was lost" in clientctl.stderr


def test_lower_limits_and_lost_replies_fail_nothing(clientctl, monkeypatch):
    unary, calls = clientctl.node.unary, iter(range(10_000))

    def losing(method, request):
        if method == "Txn" and len(request.success) > 50:
            raise errors.TOO_MANY_OPERATIONS.status()
        reply = unary(method, request)
        if method == "Txn" and next(calls) % 3 == 0:
            raise Status(errors.UNAVAILABLE, "the connection was lost")
        return reply

    monkeypatch.setattr(clientctl.node, "unary", losing)
    assert clientctl("import", "-", stdin=lines(**many(300))) == (
        0,
        b"300 created, 0 replaced, 0 unchanged\n",
    )
    assert [pair.version for pair in pairs(clientctl).values()] == [1] * 300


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
