"""`export` and `import` with real leases and permissions, at a node and through a proxy."""

import json

import pytest
import trio

from clientctl.client import Client
from clientctl.main import run
from tests.support.nodes.via import a_server
from tests.support.programs import TESTS

EXPORTED = {
    b"k/binary": bytes(range(256)),
    b"k/empty": b"",
    b"k/escapes": '"\\\n\r\t\0\x7f\u2028\ufeff\U0001f600'.encode(),
    b"k/json": b'{"a": [1.10, null]}',
    b"k/leased": b"token",
    b"k/null": b"null",
    b"k/\xff\n": b"\xed\xa0\x80",
}
"""The keys of which a release's fixture is the `export --leased`."""


async def test_an_export_of_0_3_0_is_imported_whole(tmp_path):
    file = TESTS / "releases/3ceb9a83-export.jsonl"
    async with a_server(tmp_path, "node") as (address, _), Client([address]) as client:
        arguments = [f"--endpoints={address}", "--timeout=1m", "import", str(file)]
        assert await trio.to_thread.run_sync(run, arguments) == 0
        found = (await client.get("", prefix=True)).kvs
        assert {pair.key: pair.value for pair in found} == EXPORTED
        (leased,) = (pair for pair in found if pair.lease)
        assert (leased.key, (await client.lease_time_to_live(leased.lease)).grantedTTL) == (b"k/leased", 598)


@pytest.mark.sample(first=1)
@pytest.mark.parametrize("via", ["proxy", "node"])
async def test_leases_and_permissions(tmp_path, capfd, via):
    async with a_server(tmp_path, via) as (address, _), Client([address]) as client:

        async def clientctl(line):
            capfd.readouterr()
            status = await trio.to_thread.run_sync(
                run, [f"--endpoints={address}", "--timeout=1m", *line.split()]
            )
            return status, *capfd.readouterr()

        await client.put("a/plain", "1")
        await client.put("a/token", "2", ttl=600)
        status, plain, said = await clientctl("export a/")
        assert (status, plain, "left out: 1" in said) == (0, '{"key": "a/plain", "value": "1"}\n', True)
        _, exported, _ = await clientctl("export a/ --leased")
        ttl_s = json.loads(exported.splitlines()[1])["ttl"]
        (file := tmp_path / "keys.jsonl").write_text(exported)
        assert (await clientctl(f"import {file} --prefix b/"))[0] == 0
        plain, token = (await client.get("b/", prefix=True)).kvs
        assert (plain.lease, (await client.lease_time_to_live(token.lease)).grantedTTL) == (0, ttl_s)

        for line in (
            *("user add root:secret", "user grant-role root root", "user add ann:secret", "role add own"),
            *("role grant-permission own readwrite c/a/plain", "role grant-permission own read c/a/token"),
            *("user grant-role ann own", "auth enable"),
        ):
            assert (await clientctl(line))[0] == 0
        status, _, said = await clientctl(f"--user=ann:secret import {file} --prefix c/")
        assert status == 3
        assert said == 'Error: line 2, "c/a/token": etcdserver: permission denied; nothing was changed\n'
        await clientctl("--user=root:secret role grant-permission own readwrite c/a/token")
        _, counts, _ = await clientctl(f"--user=ann:secret import {file} --prefix c/")
        assert counts == "2 created, 0 replaced, 0 unchanged\n"
