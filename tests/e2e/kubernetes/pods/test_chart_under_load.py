"""The life of a release on real pods, under load through its Service."""

import json
import subprocess
import sys
import time
from base64 import b64decode
from contextlib import contextmanager

import pytest
import yaml

from tests.e2e.kubernetes.pods.node import DIRECTORY, IMAGE, get, run, script, start
from tests.support.programs import INSTALLABLE, LAST, unpack_release
from tests.support.waiting import BOUND_S, block_until

pytestmark = [pytest.mark.needs("pods", "root"), pytest.mark.timeout(1800)]

PUTS_BETWEEN = 20
"""Acknowledged puts after each event."""
ODD_PREFIX = "/it's $(HOME) $HOME/"
VALUES = {
    "image": {"repository": "localhost/raftd", "tag": "test", "pullPolicy": "Never"},
    "auth": {
        "enabled": True,
        "users": [
            {"name": "app", "permissions": [{"access": "readwrite", "prefix": "/load/"}]},
            {
                "name": "ann",
                "permissions": [{"access": "read", "prefix": ODD_PREFIX}],
                "passwordSecret": {"name": "ann", "key": "password"},
            },
        ],
    },
}
WAIT = ("--wait", "--wait-for-jobs", f"--timeout={BOUND_S}s")


class Release:
    def __init__(self, name, directory, chart="deploy/helm", **values):
        self.name, self.directory, self.chart = name, directory / name, chart
        self.directory.mkdir()
        (self.directory / "values.yaml").write_text(yaml.safe_dump(VALUES | values))
        self._helm("install", "--values", self.directory / "values.yaml")

    def upgrade(self, setting):
        self._helm("upgrade", "--reuse-values", "--set", setting)

    def scale(self, replicas):
        kept = {name: it for name, it in self.voters().items() if int(name[-1]) < replicas}
        self.upgrade(f"replicas={replicas}")
        voters = self.voters()
        assert sorted(voters) == [f"{self.name}-{number}" for number in range(replicas)]
        assert kept.items() <= voters.items()

    def clientctl(self, *arguments):
        return run("kubectl", "exec", f"{self.name}-0", "-c", "raftd", "--", "clientctl", *arguments)

    def members(self):
        return json.loads(self.clientctl("member", "list", "-w", "json"))["members"]

    def voters(self):
        """Return the ids by name."""
        return {it["name"]: it["ID"] for it in self.members() if not it.get("isLearner")}

    def leader(self):
        (first, *_) = json.loads(self.clientctl("endpoint", "status", "-w", "json"))
        return next(name for name, it in self.voters().items() if it == first["Status"]["leader"])

    def keys(self):
        return set(self.clientctl("get", "/load/", "--prefix", "--keys-only").split())

    def pods(self, component):
        labels = f"app.kubernetes.io/instance={self.name},app.kubernetes.io/component={component}"
        return get("pods", "--selector", labels)["items"]

    def certificates(self):
        return {
            it["metadata"]["name"]: it["data"]
            for it in get("secrets", "--field-selector", "type=kubernetes.io/tls")["items"]
        }

    def delete_node(self, name, *flags):
        run("kubectl", "delete", "pod", name, *flags)
        run("kubectl", "wait", "--for=create", f"pod/{name}", f"--timeout={BOUND_S}s")
        run("kubectl", "wait", "--for=condition=Ready", f"pod/{name}", f"--timeout={BOUND_S}s")

    def _helm(self, verb, *flags):
        run("helm", verb, self.name, self.chart, *WAIT, *flags)
        run("kubectl", "rollout", "status", f"statefulset/{self.name}", f"--timeout={BOUND_S}s")


class Load:
    def __init__(self, output):
        self._output = output
        self._began = time.monotonic()

    @property
    def keys(self):
        return {it for it in self._output.read_text().splitlines() if not it.startswith("error")}

    @property
    def errors(self):
        return [it for it in self._output.read_text().splitlines() if it.startswith("error")]

    def survives(self, event, *, without_errors=True):
        wanted = len(self.keys) + PUTS_BETWEEN
        block_until(lambda: len(self.keys) >= wanted, lambda: f"writes after {event}")
        print(f"{time.monotonic() - self._began:4.0f} s, {wanted} puts, {len(self.errors)} errors: {event}")
        assert not (without_errors and self.errors), event


@contextmanager
def load_on(release, host):
    for name, content in release.certificates()[f"{release.name}-user-app"].items():
        (release.directory / name).write_bytes(b64decode(content))
    command = (sys.executable, "-m", "tests.e2e.kubernetes.pods.load", f"{host}:2379", release.directory)
    with (
        (release.directory / host).open("ab") as output,
        start(*command, f"/load/{host}/", stdin=subprocess.PIPE, stdout=output),
    ):
        yield Load(release.directory / host)


def fail_upgrade(release, load):
    """The new pods get no volumes, so the upgrade times out. Its Job stays, and must leave the members
    alone."""
    voters, claims = release.voters(), [f"data-{release.name}-{number}" for number in (3, 4)]
    for name in claims:
        wanted = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}}
        (path := release.directory / name).write_text(
            json.dumps(claim | {"spec": wanted | {"storageClassName": "none"}})
        )
        run("kubectl", "create", "--filename", path)
    with pytest.raises(AssertionError):
        run(
            "helm",
            "upgrade",
            release.name,
            "deploy/helm",
            "--reuse-values",
            "--set=replicas=5",
            "--wait",
            "--timeout=30s",
        )
    block_until(lambda: len(release.members()) == 4)
    release.scale(3)
    (stale,) = (
        it for it in release.pods("members") if f"{release.name}-members-2-" in it["metadata"]["name"]
    )
    block_until(lambda: "a later command has declared" in run("kubectl", "logs", stale["metadata"]["name"]))
    assert {it["name"]: it["ID"] for it in release.members()} == voters
    run("kubectl", "delete", "pvc", *claims)
    load.survives("an upgrade has failed, and is taken back")


def lose_nodes(release, load):
    voters = release.voters()
    release.delete_node(release.leader())
    load.survives("the leader's pod is deleted")
    assert release.voters() == voters
    lost = release.leader()
    run("kubectl", "delete", "pvc", f"data-{lost}", "--wait=false")
    release.delete_node(lost)
    load.survives("the leader's volume is deleted")
    assert [name for name, it in release.voters().items() if it != voters[name]] == [lost]


def replace_proxies(release, load):
    certificates = release.certificates()
    doomed, survivor = release.pods("proxy")
    with load_on(release, survivor["status"]["podIP"]) as direct:
        direct.survives("clients connect to one proxy")
        run("kubectl", "delete", "pod", doomed["metadata"]["name"])
        direct.survives("the other proxy is deleted")
    run("ctr", "images", "tag", IMAGE, "localhost/raftd:next")
    release.upgrade("image.tag=next")
    load.survives("the image is upgraded", without_errors=False)
    assert {it["spec"]["containers"][0]["image"] for it in release.pods("node")} == {"localhost/raftd:next"}
    assert release.certificates() == certificates


def wait_for_backup(release):
    revision = json.loads(release.clientctl("put", "/last", "", "-w", "json"))["header"]["revision"]
    command = ("kubectl", "exec", f"deployment/{release.name}-backup", "--", "clientctl", "backup", "list")
    block_until(
        lambda: json.loads(run(*command, "/backup/raftd", "-w", "json"))[-1]["last_revision"] >= revision,
    )


def test_only_an_installation_founds_a_cluster(kubernetes, tmp_path):
    """Even one that needs an upgrade to repair it."""
    image = ("--set=image.repository=localhost/raftd", "--set=image.pullPolicy=Never")
    run("helm", "install", "raftd", "deploy/helm", *image, "--set=image.tag=missing")
    upgrade = ("helm", "upgrade", "raftd", "deploy/helm", "--reuse-values")
    run(*upgrade, "--set=image.tag=test")
    nodes = ("--selector", "app.kubernetes.io/component=node")
    run("kubectl", "delete", "pod", *nodes)
    founding = ("job", "--selector", "app.kubernetes.io/component=founding")
    run("kubectl", "wait", "--for=condition=Complete", *founding, f"--timeout={BOUND_S}s")
    run("kubectl", "rollout", "status", "statefulset/raftd", f"--timeout={BOUND_S}s")

    run("kubectl", "delete", "pvc", "--all", "--wait=false")
    run("kubectl", "delete", "pod", *nodes)
    run(*upgrade)
    assert not get(*founding)["items"]
    for name in ("raftd-0", "raftd-1", "raftd-2"):
        run("kubectl", "wait", "--for=create", f"pod/{name}", f"--timeout={BOUND_S}s")
        run(
            "kubectl",
            "wait",
            "--for=jsonpath={.status.phase}=Running",
            f"pod/{name}",
            f"--timeout={BOUND_S}s",
        )
        block_until(lambda name=name: run("kubectl", "logs", name).count("is waiting for the cluster") > 1)
        assert not run("kubectl", "exec", name, "--", "ls", "/var/lib/raftd")


def test_an_upgrade_from_the_last_release_and_a_rollback(kubernetes, tmp_path):
    """Calls may fail, because the proxies are replaced."""

    def check(event, tag):
        load.survives(event, without_errors=False)
        pods = (it for component in ("node", "proxy", "backup") for it in release.pods(component))
        staying = (it for it in pods if "deletionTimestamp" not in it["metadata"])
        assert {it["spec"]["containers"][0]["image"] for it in staying} == {f"localhost/raftd:{tag}"}
        assert (release.voters(), release.certificates()) == identity
        assert set(release.clientctl("role", "list").split()) == {"root", "app", "ann", *records}
        assert "for ann" in release.clientctl("--user=ann:a 'secret'", "get", f"{ODD_PREFIX}key")
        wait_for_backup(release)

    last = unpack_release(LAST, tmp_path, INSTALLABLE)
    script("build", "last", last, "--build-arg=BUILD=--pure")
    run("ctr", "images", "import", DIRECTORY / "last.tar")
    run("kubectl", "create", "secret", "generic", "ann", "--from-literal=password=a 'secret'")
    image = VALUES["image"] | {"tag": "last"}
    release = Release("raftd", tmp_path, last / "deploy/helm", image=image, backup={"enabled": True})
    release.clientctl("put", f"{ODD_PREFIX}key", "for ann")
    identity, records = (release.voters(), release.certificates()), ("declared/app", "declared/ann")
    with load_on(release, get("service", release.name)["spec"]["clusterIP"]) as load:
        check("the last release is installed", "last")
        release.chart = "deploy/helm"
        release.upgrade("image.tag=test")
        check("it is upgraded", "test")
        run("helm", "rollback", release.name, *WAIT)
        run("kubectl", "rollout", "status", f"statefulset/{release.name}", f"--timeout={BOUND_S}s")
        check("it is rolled back", "last")
    assert load.keys <= release.keys()
    run("helm", "test", release.name)


def test_nothing_is_lost_and_no_call_fails(kubernetes, tmp_path):
    run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    run("kubectl", "create", "secret", "generic", "ann", "--from-literal=password=a 'secret'")
    release = Release("raftd", tmp_path, backup={"enabled": True})
    run("helm", "test", release.name)
    release.clientctl("put", f"{ODD_PREFIX}key", "for ann")
    assert "for ann" in release.clientctl("--user=ann:a 'secret'", "get", f"{ODD_PREFIX}key")
    assert "true" in release.clientctl("auth", "status")
    with load_on(release, get("service", release.name)["spec"]["clusterIP"]) as load:
        load.survives("the chart is installed")
        fail_upgrade(release, load)
        lose_nodes(release, load)
        for replicas in (5, 3, 5):
            release.scale(replicas)
            load.survives(f"scaled to {replicas}")
        replace_proxies(release, load)
    assert load.keys <= release.keys()

    wait_for_backup(release)
    run("helm", "uninstall", release.name, "--wait")
    restored = Release("raftd-restored", tmp_path, restore={"claim": "raftd-backup"})
    assert load.keys <= restored.keys()
    # Most members leave at once, and a node returns although the release still names a backup.
    restored.clientctl("put", "/load/later", "")
    for replicas in (1, 2):
        restored.scale(replicas)
    assert load.keys | {"/load/later"} <= restored.keys()
    run("helm", "test", restored.name)
