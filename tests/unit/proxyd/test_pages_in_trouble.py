"""What the web pages say in a real browser when replies, the quorum or the proxy are lost."""

import json
from contextlib import asynccontextmanager, closing, suppress
from itertools import product
from types import SimpleNamespace

import pytest
import trio

from bench.clusters.certificates import CLIENT, client_tls, make_certificates, node_flags, proxy_flags
from clientctl import Client
from clientctl.connection.link import MAINTENANCE
from raftd.core.messages import AppendEntriesReply
from raftd.shared.pb.rpc_pb2 import NOSPACE, AlarmRequest
from raftd.shared.ports import PortGuard
from tests.support.browser import a_browser
from tests.support.client_port import serving_by_tls
from tests.support.nodes.serving import serving
from tests.support.nodes.via import a_server, address_of
from tests.support.processes.nginx import BEHIND_NGINX, running_nginx
from tests.support.waiting import BOUND_S
from tests.unit.proxyd.browsing import (
    as_a_phone,
    go_to,
    looking_until,
    put_all,
    rows,
    says,
    sign_in,
    with_users,
)

pytestmark = [pytest.mark.processes, pytest.mark.needs("chromium")]

MAY_CHANGE = "--page-may-change=true"
IS_CURRENT = "!document.querySelector('#outage').textContent && !document.querySelector('.old')"
LAST_MESSAGE = "{ const it = document.querySelector('#say').innerText; !it.includes('…') && it; }"


class Network:
    """The way from the browser to a proxy. The next request with `path` loses what `loses` names: the
    "request", the "reply", or the reply's "body". With `stays_down`, all later connections fail."""

    def __init__(self, address):
        self._host, self._port = address.split(":")
        self.path, self.loses = b"", ""
        self.is_down = self.stays_down = False
        self.thawed = trio.Event()
        self.thawed.set()

    async def relay(self, near):
        loses = ""

        async def pump(source, sink):
            nonlocal loses
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    await self.thawed.wait()
                    if source is near and self.path and self.path in data:
                        loses, self.path = self.loses, b""
                    if self.is_down:
                        break
                    if loses == "request" or (loses and source is far):
                        self.is_down = self.stays_down
                        if loses == "body":
                            await sink.send_all(data.partition(b"\r\n\r\n")[0] + b"\r\n\r\n")
                        break
                    await sink.send_all(data)
            nursery.cancel_scope.cancel()

        async with (
            await trio.open_tcp_stream(self._host, int(self._port)) as far,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(pump, near, far)
            nursery.start_soon(pump, far, near)


@asynccontextmanager
async def over_a_network(directory):
    """The browser at the key k, its network, and a client that needs none."""
    async with (
        a_server(directory / "raftd", "proxy", MAY_CHANGE) as (address, _),
        trio.open_nursery() as nursery,
    ):
        network, listeners = Network(address), await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, network.relay, listeners)
        async with Client([address], timeout=BOUND_S) as client, a_browser(directory / "profile") as browser:
            await client.put("k", "old")
            await browser.open(f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}/keys#key=aw==")
            await browser.until_true(says("Revision 2: 3 bytes"))
            yield browser, network, client
            assert not browser.errors
        nursery.cancel_scope.cancel()


async def begin_to(verb, browser):
    if verb == "Restore":
        await go_to(browser, "key", "k", "&rev=1")
    await browser.click({"Save": "Edit", "Delete": "Delete", "Restore": "Restore this"}[verb])
    if verb == "Save":
        await browser.fill("textarea", "mine")


async def values(client):
    return [pair.value for pair in (await client.get("k")).kvs]


PATHS = {"Save": b"/v3/kv/txn", "Delete": b"/v3/kv/txn", "Restore": b"/v3/keys/take-back"}
FOUND_DONE = {
    "Save": "The key has this value now.",
    "Delete": "The key is gone now.",
    "Restore": "No key differs from that revision now.",
}


@pytest.mark.parametrize("verb", PATHS)
async def test_a_change_whose_reply_is_lost_is_unknown_until_the_key_is_read(tmp_path, verb):
    async with over_a_network(tmp_path) as (browser, network, client):
        await begin_to(verb, browser)
        network.path, network.loses, network.stays_down = PATHS[verb], "body", True
        await browser.click_in_dialog(verb)
        await browser.until_true(says("It is not known whether"))
        assert await values(client) == ([b"mine"] if verb == "Save" else [])
        network.is_down = False
        await browser.until_true(says(FOUND_DONE[verb]))
        assert not await browser.evaluate("/somebody|Nothing was/i.test(document.body.innerText)")


@pytest.mark.parametrize("verb", PATHS)
async def test_a_change_that_the_browser_sends_again_is_not_taken_for_anothers(tmp_path, verb):
    async with over_a_network(tmp_path) as (browser, network, _):
        await begin_to(verb, browser)
        network.path, network.loses = PATHS[verb], "reply"
        await browser.click_in_dialog(verb)
        await browser.until_true(
            "/^(The key (has|is)|No key differs|Restored[.])/.test(document.querySelector('#say').innerText)"
        )
        assert not network.path


RESEND = """{
  const send = fetch;
  window.fetch = async (url, options) => {
    if (!url.endsWith(PATH)) return send(url, options);
    window.fetch = send;
    await (await send(url, options)).text();
    await new Promise((resolve) => { window.sendCopy = resolve; });
    const headers = { outcome: "not-done" };
    return REFUSAL ? Response.json(REFUSAL, { status: 503, headers }) : send(url, options);
  };
}"""
"""Loses the reply to the next request to PATH. After `sendCopy()`, the copy gets REFUSAL, or else is sent."""
COPIES = {
    "sent": None,
    "no leader": {"code": 14, "message": "etcdserver: no leader"},
    "no space": {"code": 8, "message": "etcdserver: mvcc: database space exceeded"},
}
WRITTEN_SINCE = {
    "Save": "It is not known whether this was saved: the key has had this value",
    "Delete": "This key was deleted, by this page or by another client, and has been created again.",
    "Restore": "The keys have had their earlier values, perhaps from another client, but 1 key",
}


async def confirm_and_lose_the_reply(browser, verb, copy):
    script = RESEND.replace("PATH", json.dumps(PATHS[verb].decode()[1:]))
    await browser.evaluate("window.sendCopy = null;" + script.replace("REFUSAL", json.dumps(COPIES[copy])))
    await browser.click_in_dialog(verb)
    await browser.until_true("!!window.sendCopy")


@pytest.mark.parametrize("verb", PATHS)
async def test_the_outcome_of_a_resent_change_is_that_of_its_first_copy(tmp_path, verb):
    async with over_a_network(tmp_path) as (browser, _, client):
        for copy, has_rival in product(COPIES, [False, True]):
            revision = (await client.put("k", "old")).header.revision
            await go_to(browser, "key", "k")
            await browser.until_true(says(f"Changed\nrevision {revision}"))
            await begin_to(verb, browser)
            await confirm_and_lose_the_reply(browser, verb, copy)
            if has_rival:
                await client.put("k", "theirs")
            await browser.evaluate("sendCopy()")
            said = await browser.until_true(LAST_MESSAGE)
            expected = WRITTEN_SINCE[verb] if has_rival else (FOUND_DONE[verb], "Restored.")
            assert said.startswith(expected), (copy, has_rival, said)
            await browser.evaluate("document.querySelector('dialog')?.close()")
            await browser.until_true("!document.querySelector('dialog')")


@pytest.mark.parametrize(
    ("verb", "is_undone"), [("Save", False), ("Delete", False), *((verb, True) for verb in PATHS)]
)
async def test_another_clients_equal_change_is_not_taken_for_ours(tmp_path, verb, is_undone):
    """A restore is different: its own transaction succeeds even if the key to delete is gone already."""
    async with over_a_network(tmp_path) as (browser, _, client):
        await begin_to(verb, browser)
        await browser.until_true("!!document.querySelector('dialog')")
        await (client.put("k", "mine") if verb == "Save" else client.delete("k"))
        if is_undone:
            await client.put("k", "theirs")
        await browser.click_in_dialog(verb)
        assert not (await browser.until_true(LAST_MESSAGE)).startswith(verb)
        if verb == "Save" and is_undone:
            assert await browser.evaluate("document.querySelector('textarea').value") == "mine"


async def test_a_write_leaves_the_buttons_in_place_and_they_use_the_new_version(tmp_path):
    async with over_a_network(tmp_path) as (browser, _, client):
        await browser.evaluate("document.querySelector('#shown .actions').lastChild.focus()")
        await client.put("k", "newer")
        await browser.until_true("document.querySelector('#shown pre').textContent === 'newer'")
        assert await browser.evaluate("document.activeElement.textContent") == "Delete"
        await browser.click("Delete")
        await browser.click_in_dialog("Delete")
        await browser.until_true(says("Deleted."))


async def test_a_changed_key_leaves_a_phone_room_for_the_names(tmp_path):
    async with over_a_network(tmp_path) as (browser, _, client):
        await client.put("a.rather.long.name.of.a.setting", "1")
        await as_a_phone(browser)
        await go_to(browser, "in", "")
        await browser.until_true("!!document.querySelector('a.key')")
        await client.put("k", "new")
        await browser.until_true("!!document.querySelector('tr.changed .size')?.textContent")
        widen = "document.querySelector('tr.changed').lastChild.append('23,456,789')"
        assert await browser.evaluate(f"{widen}; document.querySelector('td').offsetWidth") > 150


async def test_delete_is_offered_when_the_cluster_is_out_of_space(tmp_path):
    async with over_a_network(tmp_path) as (browser, _, client):
        member = (await client.member_list()).members[0].ID
        alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=member, alarm=NOSPACE)
        await client.call_once(MAINTENANCE["Alarm"], alarm)
        await with_users(client)
        await browser.evaluate("show()")
        await browser.click("Log in")
        await sign_in(browser, "root", "pw")
        await browser.until_true("!document.querySelector('dialog') && mayChange")
        await browser.click("Delete")
        await browser.click_in_dialog("Delete")
        await browser.until_true(says("Deleted."))


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_resent_new_key_keeps_its_lease(tmp_path, is_deleted):
    async with over_a_network(tmp_path) as (browser, _, client):
        await go_to(browser, "key", "new")
        await browser.click("Create")
        await browser.fill("#ttl", "1000")
        await confirm_and_lose_the_reply(browser, "Save", "no leader")
        if is_deleted:
            await client.delete("new")
        await browser.evaluate("sendCopy()")
        await browser.until_true(
            says("Saved, but this key has been deleted" if is_deleted else "has this value now")
        )
        assert bool(await client.get("new")) == bool((await client.leases()).leases) != is_deleted


async def test_an_outcome_that_is_compacted_stays_unknown(tmp_path):
    async with over_a_network(tmp_path) as (browser, _, client):
        await begin_to("Save", browser)
        await confirm_and_lose_the_reply(browser, "Save", "sent")
        await client.put("k", "theirs")
        await client.compact((await client.put("other")).header.revision)
        await browser.evaluate("sendCopy()")
        await browser.until_true(
            says("It is not known whether this was saved: the history has been compacted.")
        )


async def test_a_save_whose_request_is_lost_can_be_repeated(tmp_path):
    async with over_a_network(tmp_path) as (browser, network, client):
        await begin_to("Save", browser)
        network.path, network.loses, network.stays_down = PATHS["Save"], "request", True
        await browser.click_in_dialog("Save")
        await browser.until_true(says("It is not known whether this was saved"))
        network.is_down = False
        await browser.until_true(says("The key was still unchanged at"))
        assert await values(client) == [b"old"]
        await browser.click_in_dialog("Save")
        await browser.until_true(says("Saved."))
        assert await values(client) == [b"mine"]


@pytest.mark.parametrize("size_bytes", [2_000_000, 5_000_000])
async def test_a_refused_save_is_not_done(tmp_path, size_bytes):
    async with over_a_network(tmp_path) as (browser, _, client):
        await browser.click("Edit")
        # Laying out so much text takes the browser over a minute.
        await browser.until_true("document.querySelector('textarea')?.setAttribute('hidden', '') ?? true")
        await browser.evaluate(f"void (document.querySelector('textarea').value = 'x'.repeat({size_bytes}))")
        await browser.click_in_dialog("Save")
        await browser.until_true(says("Nothing was saved: request is too large."))
        assert await values(client) == [b"old"]


async def test_the_focus_returns_to_the_keys_buttons_after_a_save(tmp_path):
    async with over_a_network(tmp_path) as (browser, _, _):
        await begin_to("Save", browser)
        await browser.click_in_dialog("Save")
        await browser.until_true(
            f"{says('Revision 3: 4 bytes')} && document.activeElement.textContent === 'Edit'"
        )


async def test_a_compaction_during_a_restore_changes_nothing(tmp_path):
    async with over_a_network(tmp_path) as (browser, _, client):
        await begin_to("Restore", browser)
        await browser.until_true(says("This will create 0 keys"))
        await client.compact((await client.put("other", "v")).header.revision)
        await browser.click_in_dialog("Restore")
        await browser.until_true(says("that revision has been compacted"))
        assert await values(client) == [b"old"]


async def test_a_proxy_that_hangs(tmp_path):
    async with over_a_network(tmp_path) as (browser, network, _):
        await begin_to("Save", browser)
        network.thawed = trio.Event()
        await browser.click_in_dialog("Save")
        await browser.until_true("document.querySelector('dialog [role=alert]').innerText === 'Saving …'")
        await browser.click_in_dialog("Close")
        await looking_until(browser, says("There has been no response yet. The data shown is from"))
        network.thawed.set()
        await browser.until_true(f"{says('Saved.')} && {says('mine')} && {IS_CURRENT}")


async def test_more_keys_are_shown_although_the_first_attempt_fails(tmp_path):
    async with over_a_network(tmp_path) as (browser, network, client):
        await put_all(client, [f"a/{number:03}" for number in range(150)])
        await go_to(browser, "in", "a/")
        await browser.until_true(says("There are more keys."))
        network.is_down = True
        await browser.click("Show more")
        await browser.until_true(says("The proxy is not responding."))
        assert await browser.evaluate(says("There are more keys."))
        network.is_down = False
        await browser.until_true(f"{says('149')} && !{says('There are more keys.')} && {IS_CURRENT}")


@pytest.mark.parametrize("view", ["keys", "keys#key=aw==", "status"])
async def test_a_view_outlasts_its_proxy(tmp_path, view):
    with closing(PortGuard()) as ports:
        listen = ("--listen-addr", f"127.0.0.1:{ports.take_free()}")
        async with serving(tmp_path, 1) as members, a_browser(tmp_path / "profile") as browser:
            await members.all[0].put(b"k", b"first")
            async with address_of(members, "proxy", *listen) as address:
                await browser.open(f"http://{address}/{view}")
                await browser.until_true(says("Revision\n2" if view == "status" else "first"))
            await members.all[0].put(b"k", b"second")
            await looking_until(browser, says("The proxy is not responding"))
            assert await browser.evaluate(r"/from \d+:\d\d:\d\d/.test(document.body.innerText)")
            await browser.until_true("!!document.querySelector('.old')")
            async with address_of(members, "proxy", *listen):
                await browser.until_true(says("Revision\n3" if view == "status" else "second"))
                await browser.until_true(f"!{says('is not responding')} && !document.querySelector('.old')")
            assert not browser.errors


@asynccontextmanager
async def three_nodes(directory):
    async with serving(directory, 3) as members, address_of(members, "proxy", MAY_CHANGE) as address:
        async with a_browser(directory / "profile") as browser:
            await members.all[0].put(b"k", b"old")
            yield browser, members, f"http://{address}"
            assert not browser.errors


async def test_a_save_that_is_committed_after_its_timeout(tmp_path):
    async with three_nodes(tmp_path) as (browser, members, origin):
        await browser.open(f"{origin}/keys#key=aw==")
        await browser.click("Edit")  # without a session, the proxy would not even send the write
        await browser.click_in_dialog("Save")
        await browser.until_true(says("Saved."))
        await begin_to("Save", browser)
        for member in members.all:
            member.kept_back.add(AppendEntriesReply)
        await browser.click_in_dialog("Save")
        await browser.until_true(says("Saving …"))
        await browser.until_true(says("It is not known whether this was saved"))
        for member in members.all:
            member.kept_back.clear()
        save_again = "document.querySelector('dialog button.confirm')?.click()"
        # The next leader either commits the first write, or drops it, and then the second one succeeds.
        await browser.until_true(f"{save_again}; {says(FOUND_DONE['Save'])} || {says('Saved.')}")
        await browser.until_true(says("Version\n3"))


async def test_both_pages_over_a_lost_quorum(tmp_path):
    async with three_nodes(tmp_path) as (browser, members, origin):
        await browser.open(f"{origin}/status")
        await browser.until_true(says("can tolerate 1 more failure"))
        leader, followers = await members.leader(), await members.followers()
        for follower in followers:
            await follower.stop()
        await browser.until_true(says("No quorum: 1 of 3 voters answers, and 2 are needed"))
        assert not await browser.evaluate(f"{says('serves reads')} || !!document.querySelector('.behind')")
        await browser.until_true(says(f"Start {', '.join(it.configuration.name for it in followers)};"))
        await leader.stop()
        await browser.until_true(f"{says('No node answers')} && {says('2, at last contact')}")
        members.start(leader)
        await browser.click("Keys")
        await browser.until_true(says("The cluster has no leader. This page keeps trying."))
        for follower in followers:
            members.start(follower)
        await browser.until_true(f"{rows('k: revision 2')} && {says('New key')} && {IS_CURRENT}")


async def test_a_proxy_that_has_heard_no_node_shows_no_term(tmp_path):
    with closing(PortGuard()) as ports:
        absent = SimpleNamespace(all=[SimpleNamespace(address=f"127.0.0.1:{ports.take_free()}")])
        async with address_of(absent, "proxy") as address, a_browser(tmp_path) as browser:
            await browser.open(f"http://{address}/status")
            await browser.until_true(says("No node has answered yet"))
            assert not await browser.evaluate(says("Term"))


async def import_certificate(profile, files):
    """As the security guide says, and as if the person had chosen it."""
    database, bundle = profile / ".pki/nssdb", profile / "own.p12"
    await trio.Path(database).mkdir(parents=True)
    for command in (
        [
            "openssl",
            "pkcs12",
            "-export",
            "-in",
            files.cert,
            "-inkey",
            files.key,
            "-out",
            bundle,
            "-passout",
            "pass:pw",
        ],
        ["certutil", "-d", database, "-N", "--empty-password"],
        ["certutil", "-d", database, "-A", "-n", "servers", "-t", "C,,", "-i", files.cacert],
        ["pk12util", "-d", database, "-i", bundle, "-W", "pw"],
    ):
        await trio.run_process(command, capture_stdout=True)
    choice = {"auto_select_certificate": {"https://127.0.0.1:*,*": {"setting": {"filters": [{}]}}}}
    preferences = trio.Path(profile / "Default/Preferences")
    await preferences.parent.mkdir()
    await preferences.write_text(json.dumps({"profile": {"content_settings": {"exceptions": choice}}}))


@pytest.mark.needs("nginx", "certutil", "openssl")
async def test_the_pages_over_tls_behind_nginx(tmp_path):
    hosts, profile = ["127.0.0.1"], tmp_path / "profile"
    await trio.to_thread.run_sync(make_certificates, tmp_path, "t", {"n1": hosts}, {"p1": hosts})
    await import_certificate(profile, client_tls(tmp_path, CLIENT))
    flags = node_flags(tmp_path, "n1"), [*proxy_flags(tmp_path, "p1"), *BEHIND_NGINX, MAY_CHANGE]
    async with serving_by_tls(tmp_path, "t", *flags) as (address, proxy), a_browser(profile) as browser:
        with running_nginx([address, address]) as nginx:
            await browser.open(f"https://{nginx.address}/")
            await browser.until_true(f"{says('n1 leads, alone')} && {says('with the role admin')}")
            await browser.click("Keys")
            await browser.click("New key")
            await browser.fill("dialog input", "k")
            await browser.fill("textarea", "by TLS")
            await browser.click_in_dialog("Save")
            await browser.until_true(f"{says('Saved.')} && {says('Revision 2: 6 bytes')}")
            proxy.shutdown_requested.set()
            await looking_until(browser, says("The proxy is not responding. The data shown is from"))
            assert not browser.errors
