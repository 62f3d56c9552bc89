"""A command that real servers refuse says what to do, except under the name etcdctl."""

import re

import pytest
import trio

from clientctl.cli.hints import cause_first, hint_for
from clientctl.cli.own_permissions import SHOWN_RANGES_MAX, describe
from clientctl.errors import NotDone
from clientctl.main import run
from raftd.shared import errors
from raftd.shared.pb.auth_pb2 import Permission
from raftd.shared.reasons import Reason
from raftd.shared.transport.client.channel import not_connected
from tests.support.nodes.serving import serving
from tests.support.tls import client_ports
from tests.support.tls.etcd_certificates import TOOLS, EtcdCa
from tests.support.waiting import BOUND_S
from tests.unit.bench.commands import bench


@pytest.fixture
def typed(capfd):
    """Run a command line at an address. Returns its exit status and all that it has printed."""

    async def type_line(address, line):
        flags = [f"--endpoints={address}", f"--timeout={BOUND_S}s", f"--dial-timeout={BOUND_S}s"]
        capfd.readouterr()
        status = await trio.to_thread.run_sync(run, [*line.split(), *flags])
        return status, "".join(capfd.readouterr())

    return type_line


@pytest.mark.parametrize(
    ("line", "hint"),
    [("put a b --lease 60", "give --ttl 60"), ("auth enable", "clientctl user add root --endpoints=")],
)
async def test_a_refusal_names_its_remedy(tmp_path, typed, line, hint):
    async with serving(tmp_path, 1) as members:
        status, said = await typed(members.all[0].address, line)
        assert (status, hint in said) == (3, True), said
        status, said = await typed(members.all[0].address, f"etcdctl {line}")
        assert (status, hint in said) == (1, False), said


@pytest.mark.parametrize("line", ["member add n1 --peer-urls http://127.0.0.1:1", "member replace n9"])
async def test_a_suggested_change_of_members_names_the_cluster(tmp_path, typed, line):
    async with serving(tmp_path, 1) as members:
        _, said = await typed(members.all[0].address, line)
        assert f" --endpoints={members.all[0].address}`" in said


async def test_doctors_remedies_suit_a_cluster_that_was_started_by_hand(tmp_path, typed, monkeypatch):
    monkeypatch.setattr("clientctl.cli.diagnosis.doctor._SERVICE_SETTINGS", str(tmp_path / "etc"))
    async with serving(tmp_path, 1) as members:
        address = members.all[0].address
        await typed(address, f"member add n2 --learner --peer-urls http://{address}")
        _, said = await typed(address, "doctor")
        assert "systemctl" not in said
        (removal,) = re.findall(f"`clientctl (member remove .*) --endpoints={address}`", said)
        (tmp_path / "etc").mkdir()
        assert "sudo systemctl start raftd@n2" in (await typed(address, "doctor"))[1]
        assert (await typed(address, removal))[0] == 0


async def test_doctor_expects_a_local_nodes_backup_only_once_it_is_set_up(tmp_path, typed, monkeypatch):
    monkeypatch.setattr("clientctl.cli.diagnosis.doctor._BACKUP_SETTINGS", str(tmp_path / "backup.env"))
    async with serving(tmp_path, 1) as members:
        _, said = await typed(members.all[0].address, "doctor")
        assert ("No backup is set up." in said, "raftd-backup" in said) == (True, False), said
        (tmp_path / "backup.env").touch()
        status, said = await typed(members.all[0].address, "doctor")
        assert (status, "sudo systemctl start raftd-backup" in said) == (1, True), said


@client_ports.programs
@pytest.mark.slow
async def test_a_denied_user_is_told_their_prefixes(tmp_path, typed, program):
    ca = EtcdCa(tmp_path, TOOLS["openssl"])
    for name in ("root", "app", "unknown"):
        ca.issue(name, {"CN": name})
    async with client_ports.serving(program, ca, ["--client-cert-auth"]) as port:

        async def by(name, line):
            tls = port.tls(name)
            return await typed(
                port.address, f"{line} --cacert {tls.cacert} --cert {tls.cert} --key {tls.key}"
            )

        for line in (
            "user add root --no-password",
            "user add app:secret",
            "role add app",
            "role grant-permission app readwrite app/ --prefix",
            "user grant-role app app",
            "auth enable",
        ):
            assert (await by("root", line))[0] == 0
        hint = "The user app may read and write the keys with the prefix 'app/'."
        assert hint in (await by("unknown", "get k --user app:secret"))[1]
        for line in ("put k v", "get k", "del k"):
            status, said = await by("app", line)
            assert (status, hint in said) == (3, True), said
        assert hint not in (await by("app", "etcdctl get k"))[1]
        assert "must exist" in (await by("unknown", "get k"))[1]

        tls = port.tls("app")
        load = (
            "put",
            "--total=1",
            "--prefix=other/",
            f"--endpoints={port.address}",
            f"--cacert={tls.cacert}",
        )
        assert "specify --cert and --key" in (await bench(*load))[2]
        assert hint in (await bench(*load, f"--cert={tls.cert}", f"--key={tls.key}"))[2]


@pytest.mark.parametrize(
    ("key", "end", "described"),
    [
        (b"a\n\xff", b"", r"read the key 'a\n\xff'"),
        (b"a", b"c", "read the keys from 'a' up to 'c'"),
        (b"a", b"\0", "read all keys from 'a'"),
        (b"\0", b"\0", "read all keys"),
    ],
)
def test_each_kind_of_range_is_described(key, end, described):
    assert describe([Permission(key=key, range_end=end)]) == described


def test_no_permissions_and_very_many_are_described_briefly():
    assert describe([]) == "use no keys"
    assert describe([Permission(key=b"%d" % it) for it in range(SHOWN_RANGES_MAX + 5)]).endswith("and 5 more")


@pytest.mark.parametrize(
    ("reason", "hint"),
    [
        (Reason.CONNECTION_REFUSED, "Start one with `raftd`"),
        (Reason.CERTIFICATE_REQUIRED, "--cert and --key"),
    ],
)
def test_a_wrong_endpoint_is_explained(reason, hint):
    assert hint in hint_for(NotDone.from_status(not_connected("127.0.0.1:2379", reason, "any words")))


def test_a_revocation_comes_before_the_timeout_that_it_causes():
    revoked = errors.Status(errors.UNAUTHENTICATED, "any words", reason=Reason.CERTIFICATE_REVOKED)
    error = NotDone.from_status(errors.TIMEOUT.status().because(revoked.at("n1:1")))
    assert cause_first(error).startswith("the certificate is revoked")
