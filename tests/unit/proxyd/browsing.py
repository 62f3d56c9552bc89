"""The web pages in a real browser, before real servers."""

import json
from base64 import b64encode
from contextlib import asynccontextmanager
from urllib.parse import quote

import trio

from clientctl import Client
from clientctl.config import TXN_OPERATIONS
from clientctl.requests import put_request
from raftd.shared.pb import auth_pb2 as auth
from tests.support.browser import a_browser
from tests.support.methods import AUTH
from tests.support.nodes.via import a_server
from tests.support.waiting import BOUND_S


@asynccontextmanager
async def a_page(directory, *flags):
    """The browser, at the folder of all keys, and a client of the same proxy."""
    async with a_server(directory / "raftd", "proxy", *flags) as (address, _):
        async with Client([address], timeout=BOUND_S) as client, a_browser(directory / "profile") as browser:
            await browser.open(f"http://{address}/keys")
            yield browser, client
            assert not browser.errors


def rows(*expected):
    """A script that is true when the folder has these rows."""
    text = "(row) => `${row.querySelector('a').innerText}: ${row.lastChild.innerText}`"
    shown = f"[...document.querySelectorAll('#shown tr')].map({text})"
    wanted = json.dumps(expected, ensure_ascii=False, separators=(",", ":"))
    return f"JSON.stringify({shown}) === {json.dumps(wanted)}"


def says(text):
    return f"document.body?.innerText.includes({json.dumps(text)})"


async def put_all(client, keys, value="v"):
    """Put keys by transactions that are as large as they may be, several at a time."""
    parts = iter([keys[at : at + TXN_OPERATIONS] for at in range(0, len(keys), TXN_OPERATIONS)])

    async def put():
        for part in parts:
            await client.txn(success=[put_request(key, value) for key in part])

    async with trio.open_nursery() as nursery:
        for _ in range(8):
            nursery.start_soon(put)


PERMISSIONS = [
    {"permType": "READ", "key": b"a/", "range_end": b"a0"},
    {"permType": "READ", "key": b"b"},
    {"permType": "READWRITE", "key": b"w/", "range_end": b"w0"},
]


async def with_users(client, permissions=PERMISSIONS):
    """Enable authentication, with root, and with ann, who has these permissions."""
    for method, request in (
        *(("UserAdd", auth.AuthUserAddRequest(name=name, password="pw")) for name in ("root", "ann")),
        ("RoleAdd", auth.AuthRoleAddRequest(name="r")),
        *(
            ("RoleGrantPermission", auth.AuthRoleGrantPermissionRequest(name="r", perm=permission))
            for permission in permissions
        ),
        ("UserGrantRole", auth.AuthUserGrantRoleRequest(user="ann", role="r")),
        ("UserGrantRole", auth.AuthUserGrantRoleRequest(user="root", role="root")),
        ("AuthEnable", auth.AuthEnableRequest()),
    ):
        await client.call_once(AUTH[method], request)


async def sign_in(browser, name, password):
    await browser.fill("dialog input", name)
    await browser.fill("dialog [type=password]", password)
    await browser.click_in_dialog("Log in")


async def change_password(address, password):
    """Ends the sessions of ann."""
    async with Client([address], user="root", password="pw") as root:
        request = auth.AuthUserChangePasswordRequest(name="ann", password=password)
        await root.call_once(AUTH["UserChangePassword"], request)


async def go_to(browser, what, name, more=""):
    """Show a "key", or what is "in" a folder."""
    await browser.evaluate(f"location.hash = '#{what}={quote(b64encode(name.encode()))}{more}'")


async def looking_until(browser, script):
    """The page looks again at once when the person comes back to it."""
    await browser.until_true(f"document.dispatchEvent(new Event('visibilitychange')); {script}")


async def as_a_phone(browser):
    await browser.call(
        "Emulation.setDeviceMetricsOverride", width=360, height=740, deviceScaleFactor=1, mobile=True
    )
