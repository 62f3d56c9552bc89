"""A real cluster with certificates: failures are logged, and changed files take effect while it runs."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from bench.clusters.certificates import certificates_of, client_tls, node_flags, proxy_flags
from clientctl.client import Client
from clientctl.connection.link import KV
from clientctl.tools.certificates.issuing import CertificateDirectory, Holder
from raftd.shared import errors
from raftd.shared.errors import Status
from raftd.shared.outcomes import Outcome
from raftd.shared.pb.rpc_pb2 import PutRequest
from raftd.shared.tls.credentials import TlsCredentials
from raftd.shared.tls.identity import Role
from raftd.shared.transport.client.channel import connect
from tests.e2e.processes.nginx import watching
from tests.support.processes.cluster import LocalCluster, lasting_cluster
from tests.support.processes.commands import run, run_python, until_text
from tests.support.processes.etcdctl import TIMEOUTS
from tests.support.processes.load import Load
from tests.support.tls.certificates import CALLING, Issued, issue, period
from tests.support.waiting import BOUND_S

pytestmark = pytest.mark.processes

ACKNOWLEDGED_PER_WRITER = 20
FAILURE, USAGE = 1, 2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with lasting_cluster(tmp_path_factory.mktemp("certificates"), tls=True) as running:
        yield running


def kept(cluster: LocalCluster) -> CertificateDirectory:
    return CertificateDirectory(certificates_of(cluster.directory))


def token(cluster: LocalCluster) -> str:
    return kept(cluster).show()[0][2].cluster


def flags(cluster: LocalCluster, name: str = "client") -> list[str]:
    tls = client_tls(cluster.directory, name)
    return ["--cacert", tls.cacert, "--cert", tls.cert, "--key", tls.key]


def log_of(cluster: LocalCluster, name: str) -> Path:
    return Path(cluster.process(name).log)


@pytest.mark.needs("etcdctl")
@pytest.mark.parametrize("target", ["n1", "p1"])
async def test_etcdctl_by_its_own_flags(cluster: LocalCluster, target: str) -> None:
    endpoint = ("--endpoints", cluster.process(target).client_url)
    etcdctl = ("etcdctl", *endpoint, *TIMEOUTS, *flags(cluster))
    assert (await run(*etcdctl, "put", target, "hello")).stdout == "OK\n"
    assert (await run(*etcdctl, "get", target)).stdout == f"{target}\nhello\n"
    health = await run(*etcdctl, "endpoint", "health")
    assert "is healthy" in health.stdout + health.stderr  # which one depends on etcdctl's version
    unknown = await run("etcdctl", *endpoint, *flags(cluster)[:2], "--command-timeout=1s", "get", target)
    assert unknown.status != 0


async def test_clientctl_by_the_same_flags(cluster: LocalCluster) -> None:
    url = cluster.process("p1").client_url
    clientctl = ("--endpoints", url, *flags(cluster))
    assert (await run_python("clientctl", *clientctl, "put", "c", "hello")).stdout == "OK\n"
    ended = await run_python("clientctl", *clientctl, "endpoint", "status", "-w", "json")
    assert '"certificate_expires_s":' in ended.stdout
    refused = await run_python("clientctl", *clientctl, "endpoint", "hashkv")
    assert (refused.status, "etcdserver: permission denied" in refused.stderr) == (3, True)


async def put_as(address: str, shown: TlsCredentials | None) -> Status:
    async with connect(address, credentials=shown, isolated=True) as channel:
        with pytest.raises(Status) as refused:
            await channel.unary(KV["Put"], PutRequest(key=b"k", value=b"v"), timeout=BOUND_S)
    return refused.value


@pytest.mark.parametrize("target", ["n1", "p1"])
async def test_the_server_logs_why_tls_refused_a_client(cluster: LocalCluster, target: str) -> None:
    ca = kept(cluster).ca("client")
    ca_bundle = Path(client_tls(cluster.directory).cacert).read_bytes()
    log = log_of(cluster, target)

    def shown(issued: Issued) -> TlsCredentials:
        return TlsCredentials(issued.chain_pem, issued.key_pem, ca_bundle)

    cases: list[tuple[str, TlsCredentials | None]] = [
        ("certificate has expired", shown(issue(ca, valid=period(-2, -1), purposes=(CALLING,)))),
        ("certificate is not yet valid", shown(issue(ca, valid=period(1, 2), purposes=(CALLING,)))),
        ("the other side did not present a certificate", TlsCredentials(ca_bundle=ca_bundle)),
        ("the other side does not speak TLS", None),
    ]
    for reason, showing in cases:
        refusal = await put_as(cluster.address(target), showing)
        assert (refusal.code, refusal.known_outcome) == (errors.UNAVAILABLE, Outcome.NOT_DONE)
        await until_text(log, f'"reason": "{reason}')
        # Newer versions of OpenSSL add a hint to one reason.
        logged = log.read_text().replace("not yet valid or the system clock is incorrect", "not yet valid")
        assert f'"reason": "{reason}"' in logged
    assert '"event": "TLS handshake failed"' in log.read_text()


@pytest.mark.parametrize("target", ["n1", "p1"])
async def test_a_revoked_client_loses_what_it_has_open(cluster: LocalCluster, target: str) -> None:
    """Within seconds, and by nothing but a changed file."""
    name = f"mallory at {target}"
    kept(cluster).issue(Holder(name, Role.CLIENT), 1)
    tls = client_tls(cluster.directory, name)
    shown = TlsCredentials(*(Path(path).read_bytes() for path in (tls.cert, tls.key, tls.cacert)))
    async with connect(cluster.address(target), credentials=shown, isolated=True) as channel:
        with trio.fail_after(BOUND_S), pytest.raises(Status) as ended:  # noqa: PT012
            async with watching(channel, b"k") as watch:
                kept(cluster).revoke(name)
                await watch.receive_all()
        assert ended.value.code == errors.UNAUTHENTICATED
        assert "revoked" in ended.value.text
    assert (await put_as(cluster.address(target), shown)).code == errors.UNAUTHENTICATED
    assert "it has been revoked" in cluster.log(target)


@pytest.mark.parametrize(("target", "role"), [("n1", Role.NODE), ("p1", Role.PROXY)])
async def test_certificate_expiry_is_visible_in_advance(
    cluster: LocalCluster, target: str, role: Role
) -> None:
    """In the log, and in ERRORS of `endpoint status`."""
    kept(cluster).issue(Holder(target, role, ("127.0.0.1", "localhost")), days=0.002)
    await until_text(log_of(cluster, target), '"event": "certificates need renewal"')
    status = ("endpoint", "status", "--endpoints", cluster.process(target).client_url)
    ended = await run_python("clientctl", *flags(cluster), *status)
    assert f"certificates/{target}/server.crt expires at " in ended.stdout
    assert target in kept(cluster).renew([], 1)
    await until_text(log_of(cluster, target), '"event": "certificates reloaded"')


async def test_new_certificates_for_all_under_load_and_a_leader_killed(cluster: LocalCluster) -> None:
    """Every write once, whatever is exchanged."""
    seen = {name: len(cluster.log(name)) for name in (*cluster.names, "p1")}
    load = Load(cluster.address("p1"), "renewed", cluster.dial)
    async with load.running():
        await load.until_acknowledged(ACKNOWLEDGED_PER_WRITER)
        kept(cluster).renew([], 1, all_of_them=True)
        for name, start in seen.items():
            await until_text(log_of(cluster, name), '"event": "certificates reloaded"', start)
        await load.until_acknowledged(2 * ACKNOWLEDGED_PER_WRITER)
        leader = await cluster.leader()
        await cluster.kill(leader)
        await load.until_acknowledged(3 * ACKNOWLEDGED_PER_WRITER)
        await cluster.restart(leader)
    await load.check(cluster.address("n1"), tls=cluster.record.tls)


async def test_a_proxy_that_is_revoked_serves_nobody(cluster: LocalCluster) -> None:
    """The last of this module: its cluster is without a proxy afterwards."""
    start = len(cluster.log("p1"))
    kept(cluster).revoke("p1")
    await until_text(log_of(cluster, "p1"), "revoked", start)
    await until_text(log_of(cluster, "n1"), '/proxy/p1"')
    tls = client_tls(cluster.directory)
    async with Client([cluster.address("n1")], tls=tls, timeout=BOUND_S) as client:
        await client.put(b"direct", b"goes on")


# What a program refuses at its start.


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    holders = [Holder("n1", Role.NODE, ("127.0.0.1",)), Holder("n2", Role.NODE, ("127.0.0.1",))]
    holders += [Holder("p1", Role.PROXY, ("127.0.0.1",)), Holder("alice", Role.CLIENT)]
    CertificateDirectory(certificates_of(tmp_path)).init("blue", holders, 1)
    return tmp_path


def node_argv(directory: Path, **changed: str) -> list[str]:
    given = dict(zip(*[iter(node_flags(directory, "n1"))] * 2, strict=True))
    given |= {
        "--name": "n1",
        "--data-dir": str(directory / "n1.raftd"),
        "--initial-cluster-token": "blue",
        "--listen-client-urls": "https://127.0.0.1:0",
        "--advertise-client-urls": "https://127.0.0.1:1",
        "--listen-peer-urls": "https://127.0.0.1:2",
    }
    given |= {f"--{flag.replace('_', '-')}": value for flag, value in changed.items()}
    return [part for pair in given.items() for part in pair]


async def said(program: str, argv: list[str], status: int = USAGE) -> str:
    """Return the first refusal. There is one line for each file that is wrong."""
    ended = await run_python(program, *argv)
    assert (ended.status, "Traceback" in ended.stderr) == (status, False), ended.stderr
    lines = [line for line in ended.stderr.splitlines() if line.startswith(f"{program}: ")]
    assert len({line.split()[1] for line in lines}) == len(lines) > 0, lines
    return lines[0]


async def test_a_node_refuses_files_that_are_not_right(directory: Path) -> None:
    made = certificates_of(directory)
    ca = CertificateDirectory(made).ca("server")
    old = issue(ca, Role.NODE, "n1", cluster="blue", valid=period(-2, -1))
    for path, content in (("old.crt", old.chain_pem), ("old.key", old.key_pem)):
        (directory / path).touch(0o600)
        (directory / path).write_bytes(content)
    cases = {
        "it expired at": {"cert_file": f"{directory}/old.crt", "key_file": f"{directory}/old.key"},
        "is not the key for": {"key_file": f"{made}/n2/server.key"},
        "but this is node n2; use its own certificate": {"name": "n2"},
        "but --initial-cluster-token is green": {"initial_cluster_token": "green"},
        "but this is node n1; use its own": {
            "cert_file": f"{made}/p1/server.crt",
            "key_file": f"{made}/p1/server.key",
        },
        "cannot be used for the server's side": {
            "cert_file": f"{made}/alice/client.crt",
            "key_file": f"{made}/alice/client.key",
        },
        "is not signed by one of the trusted CAs": {"client_crl_file": f"{made}/n1/peer.crl"},
        "does not contain a PEM certificate": {"trusted_ca_file": f"{made}/n1/server.key"},
        "No such file or directory": {"peer_key_file": f"{made}/n1/nothing.key"},
    }
    for reason, changed in cases.items():
        assert reason in await said("raftd", node_argv(directory, **changed))
    (made / "n1" / "server.key").chmod(0o644)
    line = await said("raftd", node_argv(directory))
    assert "server.key is accessible to others (mode 0644); chmod 600 it" in line
    assert not (directory / "n1.raftd").exists(), "nothing was begun"


async def test_a_node_whose_clock_is_behind_is_tried_again(directory: Path) -> None:
    """systemd restarts it: a machine without a clock of its own has the right time only after a while."""
    ca = CertificateDirectory(certificates_of(directory)).ca("server")
    early = issue(ca, Role.NODE, "n1", cluster="blue", valid=period(1, 2))
    for path, content in (("early.crt", early.chain_pem), ("early.key", early.key_pem)):
        (directory / path).touch(0o600)
        (directory / path).write_bytes(content)
    files = {"cert_file": f"{directory}/early.crt", "key_file": f"{directory}/early.key"}
    assert "is this machine's clock behind?" in await said("raftd", node_argv(directory, **files), FAILURE)


async def test_a_proxy_refuses_files_that_are_not_right(directory: Path) -> None:
    made = certificates_of(directory)
    given = dict(zip(*[iter(proxy_flags(directory, "p1"))] * 2, strict=True))
    given |= {"--endpoints": "https://127.0.0.1:1", "--listen-addr": "127.0.0.1:0"}

    async def changed(**flags: str) -> str:
        argv = given | {f"--{flag.replace('_', '-')}": value for flag, value in flags.items()}
        return await said("proxyd", [part for pair in argv.items() for part in pair])

    client = {"cert": f"{made}/alice/client.crt", "key": f"{made}/alice/client.key"}
    assert "but this is a proxy; use a proxy certificate" in await changed(**client)
    node = {"cert_file": f"{made}/n1/server.crt", "key_file": f"{made}/n1/server.key"}
    assert "but this is a proxy; use a proxy certificate" in await changed(**node)
    (made / "p1" / "client.key").chmod(0o604)
    assert "client.key is accessible to others (mode 0604)" in await changed()
