"""Wrong flags, files, directories and bytes: each gets one clear line, and nothing is lost."""

import os
import random
import signal
import socket
import sys
from pathlib import Path

import pytest
import trio

from bench.clusters import process
from clientctl.client import Client
from tests.support.processes.cluster import LocalCluster, running_cluster
from tests.support.processes.commands import Ended, run, run_python, until_dead, until_text
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes

FAILURE, USAGE, STORAGE_REFUSED = 1, 2, 3


def one_line(ended: Ended) -> str:
    """Return the single error line that a program prints besides its log; a traceback does not qualify."""
    assert "Traceback" not in ended.stdout + ended.stderr, ended
    lines = {line for line in ended.stderr.splitlines() if line.startswith(("raftd: ", "proxyd: "))}
    assert len(lines) == 1, ended
    return lines.pop()


def changed(argv: tuple[str, ...], **flags: str) -> list[str]:
    """A node's command line with other values for some flags."""
    result = list(argv)
    for name, value in flags.items():
        result[result.index(f"--{name.replace('_', '-')}") + 1] = value
    return result


# Flags and files


@pytest.mark.parametrize("program", ["raftd", "proxyd"])
async def test_a_wrong_flag(program: str) -> None:
    """The other errors are in the `test_options.py` of raftd and of proxyd."""
    required = ["--endpoints", "127.0.0.1:1"] if program == "proxyd" else []
    ended = await run_python(program, *required, "--frobnicate", "1")
    assert ended.status == USAGE
    assert "unknown flag --frobnicate" in one_line(ended)
    assert len(ended.stderr.splitlines()) == 1


async def test_a_malformed_configuration_file(tmp_path: Path) -> None:
    """The other errors are in tests/unit/shared/test_configuration.py."""
    file = tmp_path / "raftd.toml"
    file.write_bytes(b"name = ")
    ended = await run_python("raftd", "--config-file", str(file))
    assert ended.status == USAGE
    assert "is not valid TOML" in one_line(ended)
    assert str(file) in ended.stderr


# Directories and ports. These tests leave the shared cluster as it was.


async def test_a_port_in_use(cluster: LocalCluster, tmp_path: Path) -> None:
    for flag, address in (
        ("--listen-client-urls", cluster.address("n1")),
        ("--listen-peer-urls", cluster.peer_address("n1")),
    ):
        urls = {"--listen-client-urls": "http://127.0.0.1:0", "--listen-peer-urls": "http://127.0.0.1:0"}
        urls[flag] = f"http://{address}"
        advertised = ("--advertise-client-urls", "http://127.0.0.1:1", "--initial-advertise-peer-urls")
        words = [word for pair in urls.items() for word in pair]
        ended = await run_python(
            "raftd", "--data-dir", str(tmp_path / "data"), *words, *advertised, "http://127.0.0.1:2"
        )
        assert ended.status == FAILURE
        assert address in one_line(ended)
        assert "in use" in one_line(ended)
    ended = await run_python(
        "proxyd", "--endpoints", cluster.address("n1"), "--listen-addr", cluster.address("p1")
    )
    assert ended.status == FAILURE
    assert cluster.address("p1") in one_line(ended)
    assert "in use" in one_line(ended)


async def test_two_processes_on_one_data_directory(cluster: LocalCluster) -> None:
    ended = await run(*cluster.process("n1").argv)
    assert ended.status == STORAGE_REFUSED
    assert cluster.record.node("n1").data_dir in one_line(ended)
    async with Client([cluster.address("n1")], timeout=BOUND_S) as client:
        await client.put(b"still", b"there")


async def test_a_directory_of_another_node(cluster: LocalCluster) -> None:
    await cluster.kill("n1", "n2")
    record = cluster.record.node("n1")
    ended = await run(*changed(record.argv, data_dir=cluster.record.node("n2").data_dir))
    assert ended.status == STORAGE_REFUSED
    assert "n2" in one_line(ended)
    await cluster.restart("n1", "n2")


async def test_a_directory_of_another_cluster(cluster: LocalCluster, tmp_path: Path) -> None:
    """Refused by its peers, which count it; it never votes, and its own data stay as they are."""
    async with running_cluster(tmp_path / "other", proxies=0) as other:
        async with Client([other.address("n1")], timeout=BOUND_S) as client:
            await client.put(b"of", b"the other")
        await other.kill("n1")
        await cluster.kill("n1")
        foreign = changed(cluster.process("n1").argv, data_dir=other.record.node("n1").data_dir)
        ended = await run(*foreign)
        assert ended.status == STORAGE_REFUSED
        assert one_line(ended)
        await cluster.restart("n1")
        await other.restart("n1")
        async with Client([other.address("n1")], timeout=BOUND_S) as client:
            assert (await client.get(b"of")).kvs[0].value == b"the other"


async def test_a_wiped_member_waits_until_it_is_let_in(cluster: LocalCluster, tmp_path: Path) -> None:
    """It might have voted or acknowledged something that it no longer knows (hazards 43, 77)."""
    await cluster.kill("n1")
    record = cluster.record.node("n1")
    kept = Path(record.data_dir).rename(tmp_path / "kept")
    wiped = process.start([*record.argv, "--auto-replace-after=0"], tmp_path / "log")
    try:
        await until_text(tmp_path / "log", "replace it with `clientctl member replace n1`")
        async with Client([cluster.address("p1")], timeout=BOUND_S) as client:
            await client.put(b"k", b"v")
    finally:
        await process.stop(wiped, BOUND_S)
    for path in sorted(Path(record.data_dir).iterdir()):
        path.unlink()
    Path(record.data_dir).rmdir()
    kept.rename(record.data_dir)
    await cluster.restart("n1")


# Bytes


async def test_random_bytes_on_every_port(cluster: LocalCluster) -> None:
    """Every process survives them and serves on (hazards 93, 94)."""
    generator = random.Random(1)
    ports = [cluster.address(entry.name) for entry in cluster.record.processes]
    ports += [cluster.peer_address(name) for name in cluster.names]
    pids = {entry.name: entry.pid for entry in cluster.record.processes}
    before = cluster.launcher_log.read_text()
    for address in ports:
        host, _, port = address.partition(":")
        for start in (b"", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01"):
            stream = await trio.open_tcp_stream(host, int(port))
            try:
                await stream.send_all(start + generator.randbytes(64 * 1024))
            except trio.BrokenResourceError:
                continue  # It hung up on us, as it may.
            finally:
                await trio.aclose_forcefully(stream)
    for name in (*cluster.names, "p1"):
        async with Client([cluster.address(name)], timeout=BOUND_S) as client:
            await client.put(b"after random bytes", name.encode())
            assert (await client.get(b"after random bytes")).kvs[0].value == name.encode()
    for name, pid in pids.items():
        assert cluster.process(name).pid == pid
        os.kill(pid, 0)
    assert cluster.launcher_log.read_text() == before, "none of them ended"


async def test_clients_that_vanish_in_mid_call(cluster: LocalCluster, tmp_path: Path) -> None:
    before = cluster.launcher_log.read_text()
    program = (
        "import sys, trio\n"
        "from clientctl.client import Client\n"
        "async def main():\n"
        f"    client = Client([sys.argv[1]], timeout={BOUND_S})\n"
        "    async with client, trio.open_nursery() as nursery:\n"
        "        for i in range(200):\n"
        "            nursery.start_soon(client.put, f'vanishing/{i}'.encode(), b'x' * 10000)\n"
        "        await client.put(b'vanishing', b'soon')\n"
        "        print('up', flush=True)\n"
        "        await trio.sleep_forever()\n"
        "trio.run(main)\n"
    )
    for number, name in enumerate((*cluster.names, "p1")):
        log = tmp_path / f"log{number}"
        child = process.start([sys.executable, "-c", program, cluster.address(name)], log)
        await until_text(log, "up")
        child.send_signal(signal.SIGKILL)
        await until_dead(child.pid)
        await process.wait(child)
        async with Client([cluster.address(name)], timeout=BOUND_S) as client:
            await client.put(b"after", b"the end")
    assert cluster.launcher_log.read_text() == before, "none of them ended"


async def test_a_proxy_that_is_its_own_endpoint(tmp_path: Path) -> None:
    """A loop would multiply every call for ever (hazard 88): the proxy notices, says so, and serves
    nobody."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        log = tmp_path / "log"
        # Under another name of the same address, which the flags alone do not give away.
        argv = [sys.executable, "-m", "proxyd", "--endpoints", f"localhost:{port}", "--listen-addr"]
        child = process.start([*argv, f"127.0.0.1:{port}"], log)
        try:
            await until_text(log, "a proxyd cannot be its own endpoint")
        finally:
            await process.stop(child, BOUND_S)
