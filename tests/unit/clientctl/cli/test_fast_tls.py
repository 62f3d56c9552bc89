"""The fast start with TLS and users: it loads little, and accepts nothing that the full client refuses."""

import sys
from dataclasses import replace

import pytest
import trio

from clientctl.tools.certificates.issuing import CertificateDirectory, Holder
from raftd.shared.pb import rpc_pb2
from raftd.shared.tls.identity import Role
from tests.support.nodes.serving import serving
from tests.support.nodes.users import with_users
from tests.support.waiting import BOUND_S

PROGRAM = f"""
import sys
from clientctl.cli.fast_start import connection
connection.FAST_START_CALL_S = {BOUND_S}
from clientctl.main import run
status = run(["--timeout={BOUND_S}", "--dial-timeout={BOUND_S}", *sys.argv[1:]])
slow = {{"trio", "cryptography"}}
print(status, *sorted(slow & sys.modules.keys()))
"""


async def fast(*arguments):
    """Return the output, whose last line has the exit status and the slow modules that were loaded."""
    done = await trio.run_process(
        [sys.executable, "-c", PROGRAM, *arguments], capture_stdout=True, capture_stderr=True
    )
    return done.stdout.decode()


@pytest.mark.slow
async def test_a_user_with_a_password(tmp_path):
    async with with_users(tmp_path, "proxy") as (call, channel, tokens):
        flags = (f"--endpoints={channel.address}", "--user=ann:of ann")
        assert await fast(*flags, "put", "a/k", "v") == "OK\n0\n"
        assert (await call("root", rpc_pb2.RangeRequest(key=b"a/k"))).kvs[0].version == 1
        assert await fast(*flags, "get", "a/k") == "a/k\nv\n0\n"
        assert await fast(*flags, "del", "a/k") == "1\n0\n"
        assert (await fast(*flags, "endpoint", "health")).endswith("s\n0\n")
        assert (await fast(*flags, "put", "b", "v")).startswith("3 trio")
        alarm = rpc_pb2.AlarmRequest(action="ACTIVATE", alarm="NOSPACE")
        await channel.unary(
            "/etcdserverpb.Maintenance/Alarm", alarm.SerializeToString(), metadata={"token": tokens["root"]}
        )
        node = f"--endpoints={channel.members.all[0].address}"
        assert await fast(node, flags[1], "endpoint", "health") == "3\n"


@pytest.mark.slow
async def test_certificates(tmp_path):
    holders = [Holder("n1", Role.NODE, ("127.0.0.1",)), Holder("app", Role.CLIENT)]
    for name in ("certs", "other"):
        CertificateDirectory(tmp_path / name).init("raftd-cluster", holders, 1)
    n1, app = tmp_path / "certs/n1", tmp_path / "certs/app"
    files = {
        "cert_file": n1 / "server.crt",
        "key_file": n1 / "server.key",
        "trusted_ca_file": n1 / "client-ca.crt",
    }
    async with serving(tmp_path, 1, started=0, **files) as members:
        (member,) = members.all
        address = member.address
        member.configuration = replace(member.configuration, listen_client_urls=(f"https://{address}",))
        members.start(member)
        await member.process.is_ready.wait()
        settings = tmp_path / "clientctl.toml"
        settings.write_text(
            f'endpoints = "https://{address}"\ncacert = "{app}/server-ca.crt"\n'
            f'cert = "{app}/client.crt"\nkey = "{app}/client.key"\n'
        )
        flag = f"--config-file={settings}"
        assert await fast(flag, "put", "k", "v") == "OK\n0\n"
        assert await fast(flag, "get", "k") == "k\nv\n0\n"
        assert (await fast(flag, "endpoint", "health")).endswith("s\n0\n")

        async def is_refused(*flags):
            output = await fast(flag, "--timeout=1", *flags, "get", "k")
            return output.startswith(("2 ", "3 "))

        assert await is_refused(f"--endpoints=localhost:{address.rpartition(':')[2]}")
        assert await is_refused(f"--endpoints=http://{address}")
        assert await is_refused(f"--cacert={tmp_path}/other/app/server-ca.crt")
        (app / "client.key").chmod(0o644)
        assert await is_refused()
        member.process.shutdown_requested.set()
