"""`import --prune` deletes the permanent keys that the file lacks, unless someone has just written them."""

import shlex
from itertools import batched

import pytest

from clientctl.cli.keys.bulk import pruning
from clientctl.client import Client
from clientctl.errors import OutcomeUnknown
from clientctl.requests import put_request

IMPORT = ("import", "-", "--format=object", "--overwrite")
FILE = b'{"a/kept": "new", "a/added": "1"}'
SURPLUS = [b"a/old/%03d\xff" % number for number in range(150)]


@pytest.fixture(autouse=True)
def keys(either, monkeypatch):
    monkeypatch.setattr(pruning, "PRUNE_PAGE_KEYS", 100)
    for batch in batched((b"a", b"a0", b"a/kept", *SURPLUS), 100, strict=False):
        either.other.txn([], [put_request(key, "old") for key in batch])
    either.other.put("a/leased", "old", ttl=600)


def test_a_dry_run_lists_what_is_then_deleted_and_can_be_undone(at_either, either):
    before = either.other.get_dict("")
    status, listed = at_either(*IMPORT, "--prune=a/", "--dry-run", stdin=FILE)
    assert (status, listed.count(b"delete\ta/old/"), len(listed.splitlines())) == (1, 150, 152)
    assert either.other.get_dict("") == before
    counts, undo = at_either(*IMPORT, "--prune=a/", stdin=FILE)[1].decode().splitlines()
    assert counts == "1 created, 1 replaced, 0 unchanged, 150 deleted"
    assert "have a lease: 1." in at_either.stderr
    assert list(either.other.get_dict("")) == [b"a", b"a/added", b"a/kept", b"a/leased", b"a0"]
    assert at_either(*IMPORT, "--prune=a/", "--dry-run", stdin=FILE) == (0, b"")
    assert at_either(*shlex.split(undo.partition("clientctl ")[2]), "--yes")[0] == 0
    assert either.other.get_dict("") == before | {b"a/kept": b"new", b"a/added": b"1"}


@pytest.mark.parametrize("is_reply_lost", [False, True])
def test_a_key_that_is_written_meanwhile_stays(at_either, either, monkeypatch, is_reply_lost):
    async def interfere(client, request, **options):
        if interferences or not request.success or not request.success[0].HasField("request_txn"):
            return await execute(client, request, **options)
        interferences.append(request)
        for key in (SURPLUS[0], SURPLUS[-1], b"a/z"):  # one has been read already
            either.other.put(key, "theirs")
        reply = await execute(client, request, **options)
        if is_reply_lost:
            raise OutcomeUnknown(14, "connection lost")
        return reply

    execute, interferences = Client.execute_txn, []
    monkeypatch.setattr(Client, "execute_txn", interfere)
    assert b"148 deleted" in at_either(*IMPORT, "--prune=a/", stdin=FILE)[1]
    assert "written meanwhile: 3." in at_either.stderr
    assert list(either.other.get_dict("a/old/")) == [SURPLUS[0], SURPLUS[-1]]
    assert either.other.get("a/z")


@pytest.mark.parametrize(
    ("flags", "file"),
    [
        (["--prune", ""], FILE),
        (["--prune"], FILE),
        (["--prune", "--dry-run"], FILE),
        (["--prune=a/", "--prefix="], FILE),
        (["--prune=a/"], b'{"kept": "without its prefix"}'),
        (["--prefix=a//", "--prune=a/"], FILE),
        (["--prune=a/"], b""),
        (["--prune=a/"], b"{}"),
        (["--prune=a/"], FILE[:-1]),
    ],
)
def test_an_unset_variable_or_a_wrong_file_deletes_nothing(at_either, either, flags, file):
    before = either.other.get_dict("")
    assert at_either(*IMPORT, *flags, stdin=file) == (2, b"")
    assert either.other.get_dict("") == before


def test_nothing_is_deleted_unless_the_flag_is_typed_and_the_import_succeeds(at_either, either, monkeypatch):
    assert at_either(*IMPORT[:-1], "--prune=a/", stdin=FILE)[0] == 3
    monkeypatch.setenv("CLIENTCTL_IMPORT_PRUNE", "a/")
    assert at_either(*IMPORT, stdin=FILE)[0] == 0
    assert list(either.other.get_dict("a/old/")) == SURPLUS
