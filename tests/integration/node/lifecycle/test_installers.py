"""What starts etcd starts raftd, as flags, as variables and as YAML; and a refusal lists everything."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from raftd.lifecycle.preflight import load_security
from raftd.main import ABOUT
from raftd.options import NodeConfiguration
from raftd.shared.ports import PortGuard
from raftd.shared.settings.configuration import load
from raftd.shared.settings.configuration_files import ConfigurationError
from raftd.shared.settings.units import parse_duration
from tests.support.processes.commands import run_python
from tests.support.tls.certificates import CALLING, SERVING
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S

SPELLINGS = ("flags", "variables", "yaml")
SECTION_KEYS = ("cert-file", "key-file", "trusted-ca-file", "client-cert-auth", "auto-tls")
FILES = {"cert-file": "m.crt", "key-file": "m.key", "trusted-ca-file": "ca.crt"}
MEMBER = {
    "name": "m",
    "data-dir": "data",
    "initial-cluster": "m=https://PEER",
    **dict.fromkeys(("listen-client-urls", "advertise-client-urls"), "https://CLIENT"),
    **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), "https://PEER"),
    **FILES,
    **{f"peer-{key}": file for key, file in FILES.items()},
}
"""CLIENT, PEER and SPARE stand for addresses."""

SETTINGS = {
    "plaintext beside TLS": {"listen-client-urls": "https://CLIENT,http://SPARE"},
    "plaintext alone": dict.fromkeys(("listen-client-urls", "advertise-client-urls"), "http://CLIENT"),
    "a plaintext peer URL beside TLS": {"listen-peer-urls": "https://PEER,http://SPARE"},
    "plaintext peers": {
        **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), "http://PEER"),
        "initial-cluster": "m=http://PEER",
    },
    "two peer URLs": {
        **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), "https://PEER,https://SPARE"),
        "initial-cluster": "m=https://PEER,m=https://SPARE",
    },
    "a comma after the last member": {"initial-cluster": "m=https://PEER,"},
    "a URL twice": {"advertise-client-urls": "https://CLIENT,https://CLIENT"},
    "any host advertised": {"advertise-client-urls": "https://0.0.0.0:2379"},
    "a key that its group reads": {"key-file": "group.key", "peer-key-file": "group.key"},
    "auto-tls beside certificates": {"auto-tls": True, "peer-auto-tls": True},
    "optional peer certificates": {"peer-client-cert-auth": False},
    "a heartbeat alone": {"heartbeat-interval": 100},
    "very short timers": {"heartbeat-interval": 2, "election-timeout": 20},
    "zeros": {"snapshot-count": 0, "quota-backend-bytes": 0, "max-txn-ops": 0, "max-request-bytes": 0},
    "huge numbers": {"snapshot-count": 10**12, "quota-backend-bytes": 1 << 41},
    "empty values": dict.fromkeys(("auto-compaction-retention", "listen-metrics-urls", "wal-dir"), ""),
    "a rare log level": {"log-level": "dpanic"},
}
CASES = [
    *((name, spelling, settings) for name, settings in SETTINGS.items() for spelling in SPELLINGS),
    *(
        (f"a boolean {text}", spelling, {"client-cert-auth": text, "force-new-cluster": "0"})
        for text in ("1", "t", "F", "True")
        for spelling in ("flags", "variables")
    ),
    ("nanoseconds", "yaml", {"experimental-watch-progress-notify-interval": 5_000_000_000}),
    ("a number with an exponent", "yaml", {"quota-backend-bytes": 8e20 / 1e11}),
    ("socket options", "yaml", {"socket-options": {"reuse-address": True}}),
    ("an unknown key", "yaml", {"log-package-level": "debug", "ca-file": "ca.crt"}),
    ("capitals", "yaml", {"Snapshot-Count": 5}),
]
each_case = pytest.mark.parametrize(
    ("spelling", "settings"), [pytest.param(*case, id=f"{name}, {case[0]}") for name, *case in CASES]
)


@pytest.fixture
def addresses(tmp_path, monkeypatch):
    """Enters a directory with certificates, and yields the placeholders' addresses."""
    ca = EtcdCa(tmp_path, TOOLS["cfssl"])
    ca.issue("m", {"CN": "m"}, hosts=["127.0.0.1", "localhost"], purposes=(SERVING, CALLING))
    monkeypatch.chdir(tmp_path)
    Path("group.key").write_bytes(Path("m.key").read_bytes())
    Path("group.key").chmod(0o640)
    tmp_path.chmod(0o755)
    ports = PortGuard()
    found = {name: f"127.0.0.1:{ports.take_free()}" for name in ("CLIENT", "PEER", "SPARE")}
    yield {"NAMED_PEER": found["PEER"].replace("127.0.0.1", "localhost"), **found}
    ports.close()


def spelt(spelling, settings, addresses):
    """Return the arguments and the environment that give a member these settings."""
    text = json.dumps({**MEMBER, **settings})
    settings = json.loads(re.sub("|".join(addresses), lambda found: addresses[found[0]], text))
    if spelling == "yaml":
        for section, prefix in (("client", ""), ("peer", "peer-")):
            keys = [key for key in SECTION_KEYS if prefix + key in settings]
            settings[f"{section}-transport-security"] = {key: settings.pop(prefix + key) for key in keys}
        Path("etcd.conf").write_text("".join(f"{key}: {json.dumps(settings[key])}\n" for key in settings))
        return ["--config-file", "etcd.conf"], {}
    texts = {key: json.dumps(value) if isinstance(value, bool) else value for key, value in settings.items()}
    if spelling == "flags":
        return [f"--{key}={value}" for key, value in texts.items()], {}
    return [], {f"ETCD_{key.upper().replace('-', '_')}": str(value) for key, value in texts.items()}


def accepted(spelling, settings, addresses):
    configuration = load(NodeConfiguration, "raftd", "1", ABOUT, *spelt(spelling, settings, addresses))
    load_security(configuration)
    return configuration


@each_case
async def test_a_setting_is_accepted(addresses, spelling, settings):
    assert accepted(spelling, settings, addresses).name == "m"


async def test_the_corrections(addresses):
    def corrected(name):
        return accepted("yaml", SETTINGS[name], addresses)

    assert corrected("any host advertised").client_urls == ("https://127.0.0.1:2379",)
    assert corrected("a plaintext peer URL beside TLS").listen_peer_urls == (f"https://{addresses['PEER']}",)
    named = accepted("flags", {"initial-cluster": "m=https://NAMED_PEER"}, addresses)
    assert named.peer_urls == (f"https://{addresses['NAMED_PEER']}",)
    assert corrected("a heartbeat alone").election_timeout_ms == 1000
    assert set(corrected("very short timers").not_obeyed()) == {"heartbeat-interval", "election-timeout"}
    assert corrected("zeros").limits == NodeConfiguration().limits
    assert corrected("plaintext peers").peer_certificates is None
    assert corrected("optional peer certificates").peer_certificates.ca_file == Path("ca.crt")
    assert accepted("yaml", {"experimental-corrupt-check-time": 90 * 10**9}, addresses).corrupt_check_s == 90


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(
    "stray",
    ["trusted-ca-file: ''", "trusted-ca-file: other.crt", "client-cert-auth: no", "peer-allowed-cn: ''"],
)
def test_a_key_outside_its_section_lifts_no_restriction(tmp_path, stray, is_first):
    files = "cert-file: m.crt, key-file: m.key, trusted-ca-file: ca.crt"
    lines = [
        "listen-peer-urls: https://127.0.0.1:2380",
        f"client-transport-security: {{{files}, client-cert-auth: true}}",
        f"peer-transport-security: {{{files}, allowed-cn: [m]}}",
    ]
    file = tmp_path / "etcd.yaml"
    file.write_text("\n".join([stray, *lines] if is_first else [*lines, stray]))
    node = load(NodeConfiguration, "raftd", "", ABOUT, ["--config-file", str(file)], {})
    assert (node.trusted_ca_file, node.client_cert_auth) == (Path("ca.crt"), True)
    assert list(node.peer_allowed_names) == ["m"]


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"trusted-ca-fle": "ca.crt"}, "did you mean trusted-ca-file"),
        ({"allowed-cn": "x"}, "is not available"),
        ({"initial-cluster": "m=https://PEER,n=http://SPARE"}, "use https://"),
        ({"listen-client-urls": "https://CLIENT,http://0.0.0.0:1"}, "plaintext is for loopback"),
        ({"initial-cluster": "m=https://127.0.0.2:1"}, "correct one of them"),
        ({**SETTINGS["plaintext peers"], "peer-cert-allowed-cn": "m"}, "needs .* https:// peer URLs"),
    ],
)
async def test_what_is_unsafe_stays_refused(addresses, settings, problem):
    with pytest.raises(ConfigurationError, match=problem):
        accepted("yaml", settings, addresses)


@pytest.mark.parametrize(
    ("spelling", "names"),
    [
        ("flags", ["--discovery-srv", "--snapshot-count", "--listen-client-urls", "--peer-trusted-ca-file"]),
        ("variables", ["ETCD_DISCOVERY_SRV", "ETCD_LISTEN_CLIENT_URLS", "ETCD_PEER_TRUSTED_CA_FILE"]),
        ("yaml", ["listen-client-urls in etcd.conf", "peer-transport-security.trusted-ca-file"]),
    ],
)
async def test_a_refusal_lists_everything_as_it_was_spelt(addresses, monkeypatch, spelling, names):
    os.makedirs("data/member/wal")
    os.chmod("m.key", 0o644)
    settings = {"discovery-srv": "a.test", "snapshot-count": "many", "peer-trusted-ca-file": ""}
    arguments, environ = spelt(spelling, {**settings, "listen-client-urls": "http://0.0.0.0:1"}, addresses)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    done = await run_python("raftd", *arguments)
    assert done.status == 2
    assert len(done.stderr.splitlines()) == 6, done.stderr
    assert all(text in done.stderr for text in (*names, "chmod 600", "contains etcd data"))
    assert os.listdir("data") == ["member"]


async def starts(command, arguments, environ, address):
    """True if the server comes to listen on its client address."""
    host, _, port = address.partition(":")
    with open("log", "ab") as log:  # noqa: ASYNC230
        server = await trio.lowlevel.open_process(
            [*command, *arguments], env={**os.environ, **environ}, stdout=log, stderr=log
        )
    try:
        with trio.fail_after(BOUND_S):
            while server.poll() is None:
                try:
                    async with await trio.open_tcp_stream(host, int(port)) as stream:
                        # etcd binds its ports early, and reads from them once it serves.
                        await stream.send_all(b"GET /version HTTP/1.0\r\n\r\n")
                        await stream.receive_some()
                    await trio.sleep(0.1)
                    return server.poll() is None
                except OSError, trio.BrokenResourceError:
                    await trio.sleep(0.05)
        return False
    finally:
        server.kill()
        await server.wait()


async def check_both_start(spelling, settings, addresses):
    for name, command in (("etcd", ["etcd"]), ("raftd", [sys.executable, "-m", "raftd"])):
        given = spelt(spelling, {**settings, "data-dir": name}, addresses)
        assert await starts(command, *given, addresses["CLIENT"]), Path("log").read_text()[-2000:]  # noqa: ASYNC240


@pytest.mark.needs("etcd")
@each_case
async def test_a_setting_starts_both(addresses, spelling, settings):
    await check_both_start(spelling, settings, addresses)


@pytest.mark.needs("etcd")
@pytest.mark.parametrize("spelling", SPELLINGS)
async def test_every_field_with_its_default_starts_both(addresses, spelling):
    said = await trio.run_process(["etcd", "--help"], capture_stdout=True, stderr=subprocess.STDOUT)
    settings = {}
    for flag, default in re.findall(r"^  --([\w-]+) '?(.*?)'?$", said.stdout.decode(), re.MULTILINE):
        if flag not in MEMBER and default not in ("math.MaxUint32", ""):
            is_scalar = re.fullmatch(r"\d+|true|false", default) and flag != "auto-compaction-retention"
            settings[flag] = json.loads(default) if is_scalar else default
            if spelling == "yaml" and re.fullmatch(r"\d+(ms|s|m|h)", default):
                settings[flag] = round(parse_duration(default) * 10**9)
    if spelling == "yaml":
        settings |= {"log-outputs": ["default"], "v2-deprecation": "not-yet"}
    assert len(settings) > 40
    await check_both_start(spelling, settings, addresses)
