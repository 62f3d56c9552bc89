"""Conditional writes, `get --raw`, `edit` and `ls`, against a real server of either kind."""

import json
import shlex
import sys
from base64 import b64decode
from itertools import batched
from pathlib import Path

import pytest

from clientctl.cli.fast_start.client import FastStartClient
from clientctl.cli.keys import ls
from clientctl.main import run
from clientctl.requests import put_request

BINARY = "k\udcff\x1b"


@pytest.mark.parametrize("command", [["put", BINARY, "new"], ["del", BINARY]])
@pytest.mark.parametrize(
    ("value", "later", "is_true"),
    [
        ("old\udcfe", None, True),
        ("other", None, False),
        (None, 0, True),
        (None, 1, False),
        ("other", 0, False),
    ],
)
def test_a_write_happens_only_if_its_conditions_hold(at_either, either, command, value, later, is_true):
    revision = either.other.put(BINARY, b"old\xfe").header.revision
    flags = [f"--if-value={value}"] * (value is not None)
    flags += [] if later is None else [f"--if-mod-rev={revision + later}"]
    status, printed = at_either(*command, *flags)
    if is_true:
        assert (status, printed) == (0, b"OK\n" if command[0] == "put" else b"1\n")
        assert either.other.get_value(BINARY) == (b"new" if command[0] == "put" else None)
    else:
        assert (status, printed, either.other.get_value(BINARY)) == (1, b"", b"old\xfe")
        assert at_either.stderr.endswith(f'"old\\xfe" and mod revision {revision}\n')
        assert at_either.stderr[:-1].isprintable()


def test_only_the_first_put_if_absent_writes_and_keeps_a_lease(at_either, either):
    leases = len(either.other.leases().leases)
    assert at_either("put", "k", "v", "--if-value=")[0] == 1
    assert "does not exist" in at_either.stderr
    status, printed = at_either("put", "k", "--if-absent", "--ttl=600", "-wjson", stdin=b"first")
    assert (status, json.loads(printed)["header"]["revision"]) == (
        0,
        either.other.get("k").kvs[0].mod_revision,
    )
    assert at_either("etcdctl", "put", "k", "second", "--if-absent", "--ttl=600") == (1, b"")
    assert (either.other.get_value("k"), len(either.other.leases().leases)) == (b"first", leases + 1)


@pytest.mark.parametrize(
    "line",
    [
        *("del k --if-value ''", "del k --if-mod-rev ''", "del '' --if-value v", "del k --if-value"),
        *("del k --prefix --if-mod-rev 0", "del --all --if-value v", "put k v --if-absent --if-value v"),
        *("get k --prefix --raw", "get k --raw -w json", "get k --raw --keys-only", "edit ''"),
    ],
)
def test_a_doubtful_line_changes_nothing(at_either, either, line):
    either.other.put("k", "")
    assert at_either(*shlex.split(line)) == (2, b"")
    assert either.other.get("k").kvs[0].version == 1


@pytest.mark.parametrize("content", [b"", b"\n", b"\xef\xbb\xbfa\r\n", bytes(range(256)) * 4000], ids=len)
def test_any_file_comes_back_unchanged(at_either, tmp_path, monkeypatch, content):
    assert at_either("get", "k", "--raw") == (1, b"")
    (tmp_path / "file").write_bytes(content)
    with (tmp_path / "file").open() as file:
        monkeypatch.setattr(sys, "stdin", file)
        assert run(["put", "k"]) == 0
    assert at_either("get", "k", "--raw") == (0, b"OK\n" + content)


@pytest.fixture
def edit(at_either, tmp_path, monkeypatch):
    """Run `edit` with an editor in Python, which finds the draft in `path`."""

    def edit(key, script):
        program = f"import pathlib, sys; path = pathlib.Path(sys.argv[1]); {script}"
        (tmp_path / "editor.py").write_text(program)
        monkeypatch.setenv("VISUAL", shlex.join([sys.executable, str(tmp_path / "editor.py")]))
        return at_either("edit", key)[0]

    (tmp_path / "drafts").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "drafts"))
    edit.drafts = lambda: [path.read_bytes() for path in tmp_path.glob("drafts/*/*")]
    return edit


@pytest.mark.parametrize(
    ("old", "typed", "new"),
    [(b"1", b"2\n", b"2"), (b"1\n", b"\xff\r\n", b"\xff\r\n"), (None, b"2\n", b"2"), (b"1", b"1\n", b"1")],
)
def test_an_edit_keeps_the_lease_and_leaves_no_file(edit, either, old, typed, new):
    lease = either.other.lease_grant(600).ID if old else 0
    if old:
        either.other.put("a.json", old, lease=lease)
    checks = "assert path.suffix == '.json' and not (path.stat().st_mode | path.parent.stat().st_mode) & 0o77"
    script = f"{checks} and path.read_bytes() == {old or b''!r}; path.write_bytes({typed!r})"
    assert edit("a.json", script) == 0
    (found,) = either.other.get("a.json").kvs
    assert (found.value, found.lease, found.version) == (new, lease, 1 + (old not in (None, new)))
    assert edit.drafts() == []


@pytest.mark.parametrize(
    ("fault", "status", "stored"),
    [
        ("client.put('k', 'theirs')", 1, b"theirs"),
        ("client.delete('k')", 1, None),
        ("sys.exit(1)", 3, b"old"),
        ("path.write_bytes(b'mine' * 500_000)", 3, b"old"),
    ],
)
def test_a_draft_that_is_not_saved_is_kept_and_named(edit, at_either, either, fault, status, stored):
    either.other.put("k", "old")
    client = "import clientctl.sync; client = clientctl.sync.Client.from_config()"
    assert edit("k", f"{client}; path.write_text('mine'); {fault}") == status
    assert either.other.get_value("k") == stored
    assert Path(at_either.stderr.partition("Your draft is kept in ")[2].split()[0]).read_text()[:4] == "mine"


@pytest.mark.parametrize("page", [2, ls.LS_ENTRIES])
def test_ls_shows_levels_with_the_counts_of_folders(at_either, either, monkeypatch, page):
    monkeypatch.setattr(ls, "LS_ENTRIES", page)
    assert at_either("ls", "-wjson") == (0, b'{"entries":[]}\n')
    for key in ("a", "a/", "a/b/c", "a/b/d", "a/\udcff\n", "b//", "c"):
        either.other.put(key, "")
    assert at_either("ls") == (0, b"a\na/\t4 keys\nb/\t1 key\nc\n")
    assert at_either("ls", "a/")[1] == b"a/\na/b/\t2 keys\na/\\xff\\n\n"
    assert at_either("ls", "a/", "--tree")[1] == b"a/\na/b/\t2 keys\n  a/b/c\n  a/b/d\na/\\xff\\n\n"
    assert at_either("ls", "b", "--depth=2")[1] == b"b/\t1 key\n  b//\t1 key\n"
    entries = json.loads(at_either("ls", "--tree", "-wjson")[1])["entries"]
    assert [b64decode(it["key"]) for it in entries if "key" in it] == list(either.other.get_dict(""))
    assert [it["count"] for it in entries if "folder" in it] == [4, 2, 1, 1]


def test_ls_reads_a_flat_folder_in_a_few_calls(at_either, either, monkeypatch):
    async def counted(*arguments, **options):
        calls.append(arguments)
        return await execute(*arguments, **options)

    keys, calls, execute = [f"a/{number:04d}" for number in range(2000)], [], FastStartClient.execute_txn
    for batch in batched([*keys, "a/1000/x"], 100, strict=False):
        either.other.txn([], [put_request(key) for key in batch])
    monkeypatch.setattr(FastStartClient, "execute_txn", counted)
    assert at_either("ls", "a/")[1].decode().splitlines() == sorted([*keys, "a/1000/\t1 key"])
    assert len(calls) <= 3


def test_undelete_names_the_flag_for_an_overwritten_key(at_either, either):
    revision = either.other.put("k", "good").header.revision
    either.other.put("k", "bad")
    assert at_either("undelete", "k", f"--rev={revision}", "--yes")[0] == 1
    assert "add --exactly" in at_either.stderr
    assert at_either("undelete", "k", f"--rev={revision}", "--yes", "--exactly")[0] == 0
    assert either.other.get_value("k") == b"good"
