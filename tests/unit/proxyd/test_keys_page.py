"""The key browser page, in a real browser, against a real node."""

import json
from contextlib import asynccontextmanager
from itertools import permutations

import pytest
import trio

from clientctl import Client
from clientctl.tools.members.cluster_status import revision_times
from raftd.shared.pb import auth_pb2 as auth
from tests.support.browser import a_browser
from tests.support.methods import AUTH
from tests.support.waiting import BOUND_S
from tests.unit.proxyd.browsing import (
    a_page,
    as_a_phone,
    change_password,
    go_to,
    looking_until,
    put_all,
    rows,
    says,
    sign_in,
    with_users,
)
from tests.unit.proxyd.running_proxy import cluster_and_proxy

pytestmark = [pytest.mark.processes, pytest.mark.needs("chromium")]


async def test_the_metrics_port_says_where_the_keys_are(tmp_path):
    async with cluster_and_proxy() as (_, proxy), a_browser(tmp_path / "profile") as browser:
        await browser.open(f"http://{proxy.monitoring_address}/keys")
        await browser.until_true(says("Open /keys on the proxy's client address"))


async def test_folders_and_names(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        for key in ("a/b/1", "a/b/2", "a/c", "a/\xff<i>x", "top"):
            await client.put(key, "v")
        await client.put(b"\xff\0", "v")
        await browser.click("Show")
        await browser.until_true(rows("a/: 4 keys", "top: revision 6", "\\xff\\x00: revision 7"))
        await browser.click("a/")
        await browser.until_true(rows("b/: 2 keys", "c: revision 4", "\xff<i>x: revision 5"))
        await browser.fill("#prefix", "a/b/1")
        await browser.click("Show")
        await browser.until_true(rows("1: revision 2"))
        await browser.fill("#prefix", "a")
        await browser.fill("#separator", "b/")
        await browser.click("Show")
        await browser.until_true(rows("a/b/: 2 keys", "a/c: revision 4", "a/\xff<i>x: revision 5"))
        await browser.fill("#separator", "")
        await browser.click("Show")
        await browser.until_true(
            rows("a/b/1: revision 2", "a/b/2: revision 3", "a/c: revision 4", "a/\xff<i>x: revision 5")
        )


@pytest.mark.parametrize("count", [250, pytest.param(20_000, marks=pytest.mark.campaign)])
async def test_a_page_at_a_time(tmp_path, count):
    """With fifty folders, in the campaign a million keys, and one of them opened and read to its end."""
    async with a_page(tmp_path) as (browser, client):
        for folder in range(50):
            await put_all(client, [f"{folder:02}/{number:05}" for number in range(count)])
        await browser.click("Show")
        await browser.until_true(rows(*(f"{folder:02}/: {count:,} keys" for folder in range(50))))
        await browser.click("31/")
        for shown in (100, 200, 250):
            await browser.until_true(f"document.querySelectorAll('#shown tr').length >= {shown}")
            await browser.click("Show more" if shown < 250 else "31/")


JSON_LAID_OUT = r"""{
  "a": [],
  "b\"[": {},
  "c": [
    1e400,
    {
      "d": "\\"
    }
  ]
}"""

VALUES = [
    (b"<img src=x onerror=alert(1)>", "text", "<img src=x onerror=alert(1)>"),
    (b'{"a":[1]}', "JSON", '"a": ['),
    (b'{"a":12345678901234567890}', "JSON", '"a": 12345678901234567890'),
    (b'{"a":[],"b\\"[":{ },"c":[1e400,{"d":"\\\\"}]}', "JSON", JSON_LAID_OUT),
    (b"\x00\xff", "bytes", "00000000  00 ff"),
    (
        b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x0b\x0a\x09\x0a\x01p\x12\x00\x1a\x02ns",
        "Kubernetes: v1 Pod ns/p",
        "k8s",
    ),
    (
        b'{"apiVersion":"v1","kind":"Pod","metadata":{"name":"p","namespace":"ns"}}',
        "Kubernetes: v1 Pod ns/p",
        '"kind": "Pod"',
    ),
    (b"# of the shop\nport: 80\nhosts:\n  - a\n", "YAML", "  - a"),
    (b"Note: a text\nwith two lines", "text", "with two lines"),
    (b"-1.5e3\n", "number", "-1.5e3"),
    (b"x" * 1_000_000, "text", "Show all"),
    (b"", "text", "0 bytes"),
]
"""Each with its kind, and a part of how it is shown."""


async def test_values(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        for number, (value, kind, shown) in enumerate(VALUES):
            await client.put(f"k{number}", value)
            await browser.fill("#prefix", f"k{number}")
            await browser.click("Show")
            await browser.click(f"k{number}")
            await browser.until_true(says(shown))
            assert await browser.evaluate("document.querySelector('dd').textContent") == kind


async def test_long_bytes_are_shown_to_their_end(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await client.put("k", b"\0" * 30_000 + b"z")
        await browser.click("Show")
        await browser.click("k")
        await browser.until_true(says("This is only the beginning."))
        assert not await browser.evaluate(says("00007530  7a"))
        await browser.click("Show all")
        await browser.until_true(says("00007530  7a"))
        assert not await browser.evaluate(says("This is only the beginning."))


DIFFERENT = [
    (b'{"port":80,"port":443}', b'{"port":99,"port":443}', '  "port": 80,', '  "port": 99,'),
    (b'{"ratio":1.0}', b'{"ratio":1}', '  "ratio": 1.0', '  "ratio": 1'),
    (b'{"n":123456789.123456789}', b'{"n":123456789.12345679}', "3456789\n", "345679\n"),
    (b'{"price":1e400}', b'{"price":null}', "1e400", "null"),
    (b"\0" * 30_000 + b"a", b"\0" * 30_000 + b"b", "00007530  61", "00007530  62"),
    (b"x" * 200_000 + b"a", b"x" * 200_000 + b"b", "xa\n", "xb\n"),
]
"""Two values, and what is said to have gone and come."""


async def test_only_equal_values_are_reported_as_equal(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        for number, (old, fresh, gone, come) in enumerate(DIFFERENT):
            await client.put(f"k{number}", old)
            revision = (await client.put(f"k{number}", fresh)).header.revision
            await browser.fill("#prefix", f"k{number}")
            await browser.click("Show")
            await browser.click(f"k{number}")
            await browser.click(f"Revision {revision}:")
            for kind, text in (("del", gone), ("ins", come)):
                shown = f"document.querySelector('details {kind}')?.textContent"
                await browser.until_true(f"{shown}?.includes({json.dumps(text)})")
        await client.put("spaces", '{"a":1}')
        revision = (await client.put("spaces", '{"a": 1}')).header.revision
        await browser.fill("#prefix", "spaces")
        await browser.click("Show")
        await browser.click("spaces")
        await browser.click(f"Revision {revision}:")
        await browser.until_true(says("Only whitespace differs"))


async def test_the_past_of_a_key_and_its_changes_now(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await client.put("k", "one\ntwo")
        await client.put("k", "one\nthree")
        await browser.click("Show")
        await browser.click("k")
        await browser.click("Revision 3: 9 bytes")
        await browser.until_true("document.querySelector('details del').textContent === '− two\\n'")
        assert await browser.evaluate("document.querySelector('details ins').textContent") == "+ three\n"
        await client.delete("k")
        await browser.until_true(says("This key was deleted at revision 4"))
        await browser.click("Revision 3: 9 bytes")
        await browser.click("Revision 2: 7 bytes")
        await browser.click("Show this version")
        await browser.until_true("document.querySelector('section pre')?.textContent === 'one\\ntwo'")


async def test_a_deleted_folder_comes_back(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        for number in range(70):
            await client.put(f"a/{number:02}", str(number))
        await client.delete("a/", prefix=True)
        await client.put("a/new", "stays")
        await browser.click("Show")
        await browser.click("a/")
        await browser.until_true(rows("new: revision 73"))
        await browser.click("All keys")
        await browser.click("What was deleted here")
        await browser.until_true(says("70 keys, revision 72"))
        await browser.click("Restore")
        await browser.until_true(says("Restore 70 keys to revision 71?"))
        await browser.click("a/00 will be created")
        await browser.until_true("document.querySelector('dialog ins')?.textContent === '+ 0\\n'")
        await browser.click_in_dialog("Restore")
        await browser.until_true(says("Restored."))
        found = await client.get("a/", prefix=True)
        assert [pair.value for pair in found.kvs] == [*(b"%d" % number for number in range(70)), b"stays"]
        await browser.fill("#revision", "71")
        await browser.click("Show")
        await browser.click("Restore all of this")
        await browser.until_true(says("a/new will be deleted"))
        await browser.click_in_dialog("Restore")
        await browser.until_true(says("Restored."))
        assert (await client.get("a/", prefix=True)).count == 70


async def test_a_deletion_has_its_time_and_its_leased_keys_come_back_only_on_request(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        with trio.fail_after(BOUND_S):  # a node knows the times from its first sample with a leader on
            while not await revision_times(client, [(await client.put("t/kept", "v")).header.revision]):
                pass
        await client.put("t/lock", "v", lease=(await client.lease_grant(1000)).ID)
        await client.delete("t/", prefix=True)
        await browser.click("Show")
        await browser.click("What was deleted here")
        await browser.until_true(r"/2 keys, revision [\d,]+, .*\d:\d\d:\d\d/.test(document.body.innerText)")
        await browser.click("Restore")
        await browser.until_true(says("Left out: 1 key with a lease"))
        await browser.until_true(says("Restore 1 key to"))
        await browser.click_in_dialog("Include them, without their leases")
        await browser.until_true(says("Restore 2 keys to"))
        await browser.click_in_dialog("Restore")
        await browser.until_true(says("Restored."))
        assert (await client.get("t/", prefix=True)).count == 2


async def test_one_deletion_comes_back_without_the_next(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        for number in range(1, 5):
            await client.put(f"t/{number}", str(number))
        await client.delete("t/1", range_end="t/4")
        await client.delete("t/4")
        await client.put("t/2", "written again")
        await browser.click("Show")
        await browser.click("What was deleted here")
        await browser.until_true(says("3 keys, revision 6"))
        await browser.evaluate("document.querySelector('#shown tr:last-child button').click()")
        await browser.until_true(says("Restore 2 keys to revision 5?"))
        await browser.click_in_dialog("Restore")
        await browser.until_true(says("Restored."))
        found = await client.get("t/", prefix=True)
        assert [pair.value for pair in found.kvs] == [b"1", b"written again", b"3"]


@asynccontextmanager
async def an_edit(tmp_path):
    """A key with a lease, whose new value is typed and not saved."""
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        lease = (await client.lease_grant(1000)).ID
        await client.put("k", "old", lease=lease)
        await browser.click("Show")
        await browser.click("k")
        await browser.click("Edit")
        await browser.fill("textarea", "mine")
        yield browser, client, lease


async def test_a_key_that_is_deleted_during_an_edit(tmp_path):
    async with an_edit(tmp_path) as (browser, client, lease):
        await client.lease_revoke(lease)
        await browser.click("Save")
        await browser.until_true(says("this key was deleted in the meantime"))
        assert await browser.evaluate(says("Saving it now creates it again, without its lease."))
        await browser.click("Save")
        await browser.until_true(says("Saved."))
        (pair,) = (await client.get("k")).kvs
        assert (pair.value, pair.lease) == (b"mine", 0)


async def test_the_past_after_a_compaction(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        for value in ("1", "2"):
            await client.put("a/k", value)
        await client.put("a/lost", "v")
        await client.delete("a/lost")
        await client.compact(5)
        await client.put("a/found", "v")
        await client.delete("a/found")
        await browser.click("Show")
        await browser.click("a/")
        await browser.click("What was deleted here")
        await browser.until_true(says("The history before revision 5 has been compacted"))
        await browser.until_true(says("found\trevision 7"))
        assert not await browser.evaluate(says("lost"))
        await browser.click("k")
        await browser.until_true(says("The history before revision 5 has been compacted"))
        await browser.click("Revision 3: 1 byte")
        await client.put("a/k", "written again")
        await browser.until_true("document.querySelector('section pre')?.textContent === 'written again'")
        await browser.click("Show this version")
        await browser.until_true("document.querySelector('section pre')?.textContent === '2'")


HIDE = "Object.defineProperty(document, 'hidden', {{ value: {}, configurable: true }})"
LOOK = "document.dispatchEvent(new Event('visibilitychange'))"


async def test_hidden_tabs_leave_connections_to_others(tmp_path):
    """The browser has six for all that show one proxy."""
    async with a_page(tmp_path) as (browser, client):
        await client.put("k", "old")
        url = f"http://{await browser.evaluate('location.host')}/keys#key=aw=="
        for _ in range(7):
            await browser.open(url)
            await browser.until_true(says("Revision 2: 3 bytes"))
            await browser.evaluate(f"{HIDE.format('true')}; {LOOK}")
        await client.put("k", "new")
        await browser.evaluate(f"{HIDE.format('false')}; {LOOK}")
        await browser.until_true(says("This key was changed at revision 3"))


async def test_two_people_change_one_key(tmp_path):
    async with an_edit(tmp_path) as (browser, client, lease):
        await browser.until_true("document.querySelector('dialog del').textContent === '− old\\n'")
        await client.put("k", "theirs", lease=lease)
        await browser.click("Save")
        await browser.until_true(says("Nothing was saved: this key has been modified in the meantime"))
        assert (await client.get("k")).kvs[0].value == b"theirs"
        assert await browser.evaluate("document.querySelector('dialog del').textContent") == "− theirs\n"
        assert await browser.evaluate("document.querySelector('textarea').value") == "mine"
        await browser.click("Save")
        await browser.until_true(says("Saved."))
        (pair,) = (await client.get("k")).kvs
        assert (pair.value, pair.lease) == (b"mine", lease)
        await browser.click("Delete")
        await browser.until_true(says("Delete k?"))
        await browser.click_in_dialog("Delete")
        await browser.until_true(says("Deleted."))
        assert not (await client.get("k")).kvs


async def test_a_new_key_with_a_lease(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        await browser.click("New key")
        await browser.fill("dialog input", "\xfc/k")
        await browser.fill("#ttl", "1000")
        await browser.fill("textarea", "v")
        await browser.click("Save")
        await browser.until_true(says("Saved."))
        (pair,) = (await client.get("\xfc/k")).kvs
        assert (pair.value, bool(pair.lease)) == (b"v", True)


async def test_without_authentication_nothing_is_changed(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await client.put("k", "v")
        await browser.click("Show")
        await browser.click("k")
        await browser.until_true(says("History, newest"))
        buttons = await browser.evaluate(
            "[...document.querySelectorAll('button')].map((it) => it.textContent)"
        )
        assert buttons == ["Log in", "Show"]
        assert await browser.evaluate("document.querySelector('#sign').hidden")
        assert await browser.evaluate(says("This page is read-only."))


async def test_permissions_are_those_of_the_signed_in_user(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        address = await browser.evaluate("location.host")
        await client.put("a/1", "v")
        await client.put("b", "one key's value")
        await client.put("w/1", "v")
        await with_users(client)
        await browser.click("Show")
        await browser.until_true(says("Log in to see the keys."))
        await browser.click("Log in")
        await sign_in(browser, "ann", "wrong")
        await browser.until_true(says("authentication failed"))
        await sign_in(browser, "ann", "pw")
        await browser.until_true(rows("a/: read", "b: read", "w/: read and write"))
        await browser.click("b")
        await browser.until_true(says("one key's value"))
        await browser.fill("#prefix", "a/")
        await browser.click("Show")
        await browser.until_true(rows("1: revision 2"))
        assert not await browser.evaluate(says("New key"))
        await browser.click("1")
        await browser.until_true(says("History, newest"))
        assert not await browser.evaluate(says("Delete"))
        await browser.fill("#prefix", "w/")
        await browser.click("Show")
        await browser.until_true(says("New key"))
        await change_password(address, "new")
        await browser.click("Show")
        await browser.until_true(says("Log in to see the keys."))
        assert await browser.evaluate("document.querySelector('#sign').textContent") == "Log in"


async def test_an_expired_login_does_not_discard_typed_text(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        address = await browser.evaluate("location.host")
        await client.put("w/1", "old")
        await with_users(client)
        await browser.click("Show")
        await browser.click("Log in")
        await sign_in(browser, "ann", "pw")
        await browser.click("w/")
        await browser.click("1")
        await browser.click("Edit")
        await browser.fill("textarea", "a long text")
        await change_password(address, "new")
        await browser.click_in_dialog("Save")
        await browser.until_true("document.querySelector('dialog [type=password]') !== null")
        await browser.click_in_dialog("Cancel")
        await browser.until_true("document.querySelectorAll('dialog').length === 1")
        await browser.click_in_dialog("Save")
        await browser.until_true("document.querySelector('dialog [type=password]') !== null")
        await sign_in(browser, "ann", "new")
        await browser.until_true(says("Saved."))
        async with Client([address], user="root", password="pw") as root:
            assert (await root.get("w/1")).kvs[0].value == b"a long text"


async def test_what_changes_in_a_folder_is_marked(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        for key in ("a/1", "b", "c", "e"):
            await client.put(key, "v")
        await browser.click("Show")
        await browser.until_true(rows("a/: 1 key", "b: revision 3", "c: revision 4", "e: revision 5"))
        await client.put("a/2", "v")
        await client.delete("c")
        await client.put("d", "v")
        # The page looks again at once when the person comes back to it.
        await browser.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        await browser.until_true(
            rows("a/: 2 keys", "b: revision 3", "c: deleted", "d: revision 8", "e: revision 5")
        )
        marks = await browser.evaluate(
            "[...document.querySelectorAll('#shown tr')].map((it) => it.className)"
        )
        assert marks == ["changed", "", "deleted", "changed", ""]


async def test_long_and_binary_keys(tmp_path):
    """Folders and keys of 1.5 kB, and of bytes that are no text, are reached by links, and fit a phone."""
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        await as_a_phone(browser)
        long, binary = b"l" * 1500, b"\xff\x00<b>"
        await client.put(long + b"/" + long, "of the long key")
        await client.put(binary + b"/" + binary, "of the binary key")
        await browser.click("Show")
        for begin, value in (("lll", "of the long key"), ("\\xff", "of the binary key")):
            await browser.click("All keys")
            await browser.until_true("document.querySelectorAll('#shown tr').length === 2")
            await browser.click(begin)
            await browser.until_true("document.querySelectorAll('#shown tr').length === 1")
            await browser.evaluate("document.querySelector('#shown tr a').click()")
            await browser.until_true(says(value))
            assert await browser.evaluate("document.documentElement.scrollWidth <= innerWidth")
        await browser.click("Show")  # the field has the bytes as they are shown
        await browser.until_true(rows("\\xff\\x00<b>: revision 3"))
        await browser.evaluate("document.querySelector('#shown tr a').click()")
        await browser.click("Delete")
        await browser.click_in_dialog("Delete")
        await browser.until_true(says("Deleted."))
        assert not (await client.get(binary, prefix=True)).kvs


async def test_an_edit_keeps_the_line_endings(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        await client.put("k", "one\r\ntwo\r\n")
        await client.put("mixed", "one\r\ntwo\n")
        await browser.click("Show")
        await browser.click("k")
        await browser.click("Edit")
        await browser.fill("textarea", "one\n2\n")
        await browser.click_in_dialog("Save")
        await browser.until_true(says("Saved."))
        assert (await client.get("k")).kvs[0].value == b"one\r\n2\r\n"
        await browser.click("All keys")
        await browser.click("mixed")
        await browser.until_true(says("Delete"))
        assert not await browser.evaluate(says("Edit"))
        assert await browser.evaluate(says("would change this value's line endings"))
        await client.put("mixed", b"\xff")
        await browser.until_true(says("This value is binary, so it cannot be edited here."))


async def test_names_and_addresses_that_are_odd(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await client.put(" ", "of the space")
        await browser.click("Show")
        await browser.click("␣")
        await browser.until_true(says("of the space"))
        await browser.evaluate("location.hash = '#key=%%%'")
        await browser.until_true(says("This URL does not identify a key"))
        await browser.evaluate("location.hash = '#rev=abc'")
        await browser.until_true(says("The revision in this URL must be a number"))
        await browser.evaluate("location.hash = '#rev=0'")
        await browser.until_true(f"{says('What was deleted here')} && !{says('as of')}")


async def test_lists_say_that_there_is_more(tmp_path):
    """Of 500 versions and deletions; and a folder comes back in several transactions."""
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        await put_all(client, [f"large/{number}" for number in range(4097)])
        await client.delete("large/", prefix=True)
        await browser.click("Show")
        await browser.click("What was deleted here")
        await browser.until_true(says("4,097 keys"))
        await browser.click("Restore")
        await browser.until_true(says("Restore 4,097 keys"))
        await browser.click_in_dialog("Restore")
        await browser.until_true(says("Restored."))
        assert (await client.get("large/", prefix=True, count_only=True)).count == 4097
        await browser.click("All keys")
        await browser.click("What was deleted here")
        for _ in range(501):
            await client.put("k", "v")
            await client.delete("k")
        await browser.until_true(says("Only the newest 500 are shown."))
        await browser.evaluate("location.hash = '#key=aw=='")
        await browser.until_true(says("History, newest"))
        await browser.until_true(says("Only the newest 500 are shown."))


async def test_escape_asks_before_it_discards_typed_text(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):

        async def escape():
            for kind in ("rawKeyDown", "keyUp"):
                await browser.call(
                    "Input.dispatchKeyEvent", type=kind, key="Escape", code="Escape", windowsVirtualKeyCode=27
                )

        await client.put("k", "old")
        await browser.evaluate("window.asked = []; confirm = (text) => { asked.push(text); return false; }")
        await browser.click("Show")
        await browser.click("k")
        await browser.click("Edit")
        await browser.fill("textarea", "a long text")
        await escape()
        await browser.until_true("asked.length === 1")
        assert await browser.evaluate("document.querySelector('dialog').open")
        await browser.fill("textarea", "old")
        await escape()
        await browser.until_true("!document.querySelector('dialog')")
        assert await browser.evaluate("asked.length") == 1


def details(*expected):
    """A script that is true when the folder's rows have these kinds, sizes and previews."""
    texts = "['.size', '.preview'].map((it) => row.querySelector(it)?.textContent)"
    parts = f"[row.querySelector('a').className, ...{texts}]"
    shown = f"[...document.querySelectorAll('#shown tr')].map((row) => {parts})"
    return f"JSON.stringify({shown}) === {json.dumps(json.dumps(expected, separators=(',', ':')))}"


async def test_lists_have_sizes_and_previews(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        for key, value in (("a/1", "x" * 30_000), ("a/b/2", "x" * 20_000), ("b", "<b>\n1"), ("c", b"\0\xff")):
            await client.put(key, value)
        await browser.click("Show")
        await browser.until_true(
            details(["folder", "50 kB", None], ["key", "5 B", "<b> 1"], ["key", "2 B", "00 ff"])
        )


async def test_a_sign_in_lasts_over_reloads_and_both_pages(tmp_path):
    """Only root sees the clients."""
    async with a_page(tmp_path) as (browser, client):
        await client.put("a/<i>/1", "v")
        await with_users(client)
        await browser.click("Cluster")
        await browser.until_true(says("Log in as a user with the root role"))
        await browser.click("Log in")
        await sign_in(browser, "ann", "pw")
        await browser.until_true(says("Log out ann"))
        await browser.click("Keys")
        await browser.until_true(rows("a/: read", "b: read", "w/: read and write"))
        await browser.evaluate("window.isOld = true")
        await browser.call("Page.reload")
        await browser.until_true(f"!window.isOld && {says('Log out ann')}")
        await browser.click("Cluster")
        await browser.until_true(says("Log in as a user with the root role"))
        assert not await browser.evaluate(says("a/<i>/"))
        await browser.click("Log out")
        await browser.click("Log in")
        await sign_in(browser, "root", "pw")
        await browser.until_true(says("user ann"))
        await browser.until_true(says("a/<i>/"))


async def test_the_metrics_port_names_no_clients(tmp_path):
    async with cluster_and_proxy() as (_, proxy), a_browser(tmp_path / "profile") as browser:
        await browser.open(f"http://{proxy.monitoring_address}/status")
        await browser.until_true(says("Clients are not listed on this port."))


async def test_a_restore_names_its_totals_first_and_keeps_its_buttons_in_view(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        kept = [f"a/{number:03}" for number in range(520)]
        await put_all(client, kept)
        revision = (await client.put("a/gone", "v")).header.revision
        await client.delete("a/gone")
        await put_all(client, [f"a/new{number}" for number in range(50)], "new")
        await put_all(client, kept, "changed")
        await as_a_phone(browser)
        await go_to(browser, "in", "a/", f"&rev={revision}")
        await browser.click("Restore all of this")
        first = await browser.until_true("document.querySelector('dialog p')?.textContent")
        assert first == "This will create 1 key, change 520 keys and delete 50 keys."
        lines = await browser.evaluate(texts("dialog summary"))
        assert (lines[0], lines[-1]) == ("a/new0 will be deleted", "a/gone will be created")
        assert await browser.evaluate(says("In addition, 20 keys will be changed."))
        assert await browser.evaluate(is_in_view("dialog button.destructive"))
        await browser.click_in_dialog("Restore")
        await browser.until_true(says("Restored."))
        assert (await client.get("a/", prefix=True, count_only=True)).count == 521


def texts(selector):
    return f"[...document.querySelectorAll({json.dumps(selector)})].map((it) => it.textContent)"


def is_in_view(selector):
    return f"""{{
        const it = document.querySelector({json.dumps(selector)}), box = it.getBoundingClientRect();
        box.right <= innerWidth && document.elementFromPoint(box.x + box.width / 2, box.bottom - 2) === it;
    }}"""


async def test_deletions_across_folders_are_listed_and_fit_a_phone(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        for keys in (["/zz", "aa"], ["/a/1", "/b"], ["settings/of/the/shop/1", "settings/of/the/shop/2"]):
            await put_all(client, keys)
            await client.delete(all_keys=True)
        await as_a_phone(browser)
        await browser.click("What was deleted here")
        await browser.until_true(f"{texts('.deletions a')}.length === 3")
        listed = await browser.evaluate(texts(".deletions a"))
        assert listed == ["settings/of/the/shop/", "/", "in this folder"]
        assert await browser.evaluate("document.querySelector('.deletions a').getClientRects().length") == 1
        assert await browser.evaluate(is_in_view(".deletions button"))


NAMES = {
    "می\u200cخواهم": r"می\u200cخواهم",
    "ශ්\u200dරී": r"ශ්\u200dරී",
    "👩\u200d💻": r"👩\u200d💻",
    "ключ\tодин": r"ключ\tодин",
    "हिन्दी 日本語": "हिन्दी 日本語",
    "a b": "a b",
    "a  b": "a␣␣b",
    "a␣␣b": r"a\u2423\u2423b",
    "a\xa0b": r"a\u00a0b",
    "a\nb": r"a\nb",
    "caf\xe9": "café",
    "cafe\u0301": r"cafe\u0301",
    "\U000e0001": r"\U000e0001",
    b"\xff": r"\xff",
    r"\xff": r"\\xff",
    "é".encode() + b"\xc3(": r"é\xc3(",
}


async def test_names_differ_and_can_be_typed_as_they_are_shown(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        for key, name in NAMES.items():
            revision = (await client.put(key, "v")).header.revision
            await browser.fill("#prefix", name)
            await browser.click("Show")
            await browser.until_true(rows(f"{name}: revision {revision}"))
        await put_all(client, [f"long{'x' * half}{it}{'x' * half}" for it in "ab" for half in (100, 1000)])
        await go_to(browser, "in", "long")
        await browser.until_true(f"new Set({texts('#shown a.key')}).size === 4")
        await put_all(client, ["users/u1230", "users/u1231"])
        await go_to(browser, "in", "users/u123")
        await browser.until_true(f"{texts('#shown a.key')}.join() === 'u1230,u1231'")


async def test_a_key_with_an_odd_name_is_created_under_that_name(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        await go_to(browser, "key", "one\ntwo\\n ")
        await browser.click("Create")
        await browser.click_in_dialog("Save")
        await browser.until_true(says("Saved."))
        assert [pair.key for pair in (await client.get("", prefix=True)).kvs] == [b"one\ntwo\\n "]


async def test_an_escape_in_a_new_name_is_pointed_out(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, _):
        await browser.click("New key")
        await browser.fill("dialog input", r"app/CORP\tom")
        assert await browser.evaluate(says(r"\t stands for a tab"))
        await browser.fill("dialog input", r"app/CORP\\tom")
        assert not await browser.evaluate(says("stands for"))


AS_DRAWN = """[...document.querySelectorAll('#shown a.key')].map((link) => {
  const drawn = [], walker = document.createTreeWalker(link, NodeFilter.SHOW_TEXT), range = new Range();
  while (walker.nextNode()) [...walker.currentNode.data].forEach((letter, at) => {
    range.setStart(walker.currentNode, at);
    range.setEnd(walker.currentNode, at + 1);
    drawn.push([range.getBoundingClientRect().x, letter]);
  });
  return drawn.sort(([one], [other]) => one - other).map(([, letter]) => letter).join('');
})"""


async def test_names_in_both_directions_are_drawn_differently(tmp_path):
    names = {"".join(parts) for parts in permutations(["config", "-", "שלום", "1"])}
    async with a_page(tmp_path) as (browser, client):
        await put_all(client, [*names])
        await looking_until(browser, f"document.querySelectorAll('#shown a.key').length === {len(names)}")
        drawn = await browser.evaluate(AS_DRAWN)
        assert len(set(drawn)) == len(names)
        assert all("שלום"[::-1] in name for name in drawn)


async def test_a_restore_opens_once_and_skips_a_key_that_is_deleted_meanwhile(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        for value in "old", "new":
            await client.put("k", value)
        await go_to(browser, "key", "k", "&rev=2")
        await browser.until_true(says("Restore this"))
        await browser.evaluate(
            "for (const _ of [1, 2]) document.querySelector('#shown .actions button').click()"
        )
        await browser.until_true(says("This will create 0 keys"))
        await client.delete("k")
        await browser.click_in_dialog("Restore")
        await browser.until_true(says("Restored 0 of 1 key. The others had been modified in the meantime."))
        assert not await client.get("k")
        assert not await browser.evaluate("document.querySelector('dialog') !== null")


async def test_a_long_list_keeps_its_place_and_its_messages_in_view(tmp_path):
    count = "document.querySelectorAll('#shown a.key').length"
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        await put_all(client, [f"a/{number:03}" for number in range(700)])
        await client.put("a/lock", "", lease=(await client.lease_grant(1000)).ID)
        await client.delete("a/lock")
        await go_to(browser, "in", "a/")
        first = await browser.until_true(f"{says('There are more keys.')} && {count}")
        await browser.click("Show more")
        await browser.until_true(f"document.activeElement.textContent === '{first:03}'")
        loaded = await browser.evaluate(count)
        await browser.click(f"{first:03}")
        await browser.until_true(says("History, newest first"))
        await browser.evaluate("history.back()")
        await browser.until_true(f"{count} === {loaded} && {says('There are more keys.')}")
        await browser.click("What was deleted here")
        await browser.evaluate("scrollTo(0, document.body.scrollHeight)")
        await browser.click("Restore")
        await browser.until_true(says("Left out: 1 key"))
        assert await browser.evaluate(
            "scrollY > 0 && document.querySelector('#say').getBoundingClientRect().top >= 0"
        )
        await client.delete(f"a/{loaded:03}", range_end="a0")
        await looking_until(browser, f"!{says('There are more keys.')}")


async def test_the_size_of_a_folder_follows_its_values(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await client.put("a/k", "v")
        await looking_until(browser, "document.querySelector('td.size')?.textContent")
        await client.put("a/k", bytes(500_000))
        await looking_until(
            browser, f"{says('500 kB')} || {says('at ')} && !!document.querySelector('.size div')"
        )


async def test_a_long_kind_fits_a_phone(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await client.put(
            "k", json.dumps({"apiVersion": "x" * 80, "kind": "Y" * 80, "metadata": {"name": "z"}})
        )
        await as_a_phone(browser)
        await go_to(browser, "key", "k")
        await browser.until_true(says("Kubernetes:"))
        assert await browser.evaluate("document.documentElement.scrollWidth") == 360


async def test_an_open_page_offers_to_sign_in_and_joins_the_permissions_of_roles(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await browser.until_true(says("There is no such key."))
        address, span = await browser.evaluate("location.host"), {"key": b"a/", "range_end": b"a0"}
        await with_users(client, [{"permType": "READ", **span}, {"permType": "READ", "key": b"b"}])
        async with Client([address], user="root", password="pw") as root:
            for kind in "READ", "WRITE":
                grant = auth.AuthRoleGrantPermissionRequest(name=kind, perm={"permType": kind, **span})
                await root.call_once(AUTH["RoleAdd"], auth.AuthRoleAddRequest(name=kind))
                await root.call_once(AUTH["RoleGrantPermission"], grant)
                await root.call_once(
                    AUTH["UserGrantRole"], auth.AuthUserGrantRoleRequest(user="ann", role=kind)
                )
        await looking_until(browser, says("Log in to see the keys."))
        await browser.click("Log in")
        await sign_in(browser, "ann", "pw")
        await browser.until_true(rows("a/: read and write", "b: read"))


async def test_a_refused_key_leaves_no_lease(tmp_path):
    async with a_page(tmp_path, "--page-may-change=true") as (browser, client):
        await client.put("k", "")
        await browser.click("New key")
        await browser.fill("dialog input", "k")
        await browser.fill("#ttl", "1000")
        await browser.click_in_dialog("Save")
        await browser.until_true(says("Nothing was saved: this key already exists."))
        assert not (await client.leases()).leases


async def test_a_lease_counts_down(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await client.put("k", "v", lease=(await client.lease_grant(1000)).ID)
        await go_to(browser, "key", "k")
        left = r"Number(/(\d+) s left/.exec(document.body.innerText)?.[1])"
        await browser.until_true(f"{left} < {await browser.until_true(left)}")


async def test_a_long_list_has_each_key_once_and_marks_all_that_are_deleted(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        keys = [f"a/{number:04}" for number in range(1500)]
        await put_all(client, keys)
        await go_to(browser, "in", "a/")
        await browser.until_true(says("There are more keys."))
        await client.delete(keys[10], range_end=keys[15])
        await looking_until(browser, f"{texts('tr.deleted')}.length === 5")
        await browser.click("Show more")
        await browser.until_true(says("0149"))
        await client.delete(keys[149])
        await looking_until(browser, f"{texts('tr.deleted a')}.at(-1) === '0149'")
        names = await browser.evaluate(texts("#shown tr a"))
        assert [f"a/{name}" for name in names] == keys[: len(names)]
        assert not await browser.evaluate(texts("tr.changed"))


async def test_a_folder_that_grows_is_not_shown_as_whole(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await client.put("z", "v")
        await looking_until(browser, rows("z: revision 2"))
        await put_all(client, [f"l{number:04}" for number in range(5000)])
        await looking_until(browser, says("There are more keys."))
        assert not await browser.evaluate(texts("tr.deleted"))


async def test_a_user_is_told_what_they_may_read(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        address = await browser.evaluate("location.host")
        await put_all(client, ["c/1", "d", "m"], "secret")
        await with_users(client, [{"permType": "READ", "key": b"c", "range_end": b"m"}])
        await browser.click("Show")
        await browser.click("Log in")
        await sign_in(browser, "ann", "pw")
        await browser.until_true(says("Log out ann"))
        await go_to(browser, "in", "x/")
        await browser.until_true(rows("from c to just before m: read"))
        await browser.click("from c")
        await browser.until_true(rows("c/1: revision 2", "d: revision 2"))
        await browser.until_true(says("secret"))
        await change_password(address, "new")
        await looking_until(browser, says("Log in to see the keys."))
        assert not await browser.evaluate("document.querySelector('#shown').textContent")
        await browser.click("Log in")
        await sign_in(browser, "ann", "new")
        await browser.click("d")
        await browser.until_true(says("Revision 2: 6 bytes"))
        async with Client([address], user="root", password="pw") as root:
            await root.call_once(AUTH["UserRevokeRole"], auth.AuthUserRevokeRoleRequest(name="ann", role="r"))
        await browser.until_true(says("The user ann cannot read any keys."))
        assert not await browser.evaluate("/secret|rpc error|etcdserver/.test(document.body.innerText)")


async def test_addresses_with_and_without_a_slash(tmp_path):
    async with a_page(tmp_path) as (browser, _):
        origin = await browser.evaluate("location.origin")
        for path, text in (("/", "leads, alone"), ("/keys/", "All keys"), ("/status/", "leads, alone")):
            await browser.call("Page.navigate", url=origin + path)
            await browser.until_true(says(text))


async def test_a_selection_outlasts_the_polls_of_the_status_page(tmp_path):
    async with a_page(tmp_path) as (browser, client):
        await browser.click("Cluster")
        await browser.until_true(says("leads, alone"))
        for selector in ("#members small", "#facts div:last-child dd"):
            select = f"getSelection().selectAllChildren(document.querySelector('{selector}'))"
            selected = await browser.evaluate(f"{select}; `${{getSelection()}}`")
            revision = (await client.put("k", "v")).header.revision
            await browser.until_true(says(f"Revision\n{revision}"))
            assert await browser.evaluate("`${getSelection()}`") == selected != ""
