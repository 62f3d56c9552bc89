"""The Helm chart's manifests, with flags that the programs accept. `make test-pods` runs them."""

import json
import re
import shutil
import subprocess
from base64 import b64decode
from datetime import UTC, datetime
from functools import cache

import pytest
import yaml
from cryptography import x509

from proxyd.options import ProxyConfiguration
from raftd.options import NodeConfiguration
from raftd.shared.settings.configuration import load
from raftd.shared.tls import loader
from raftd.shared.tls.identity import Identity, Role
from raftd.shared.tls.options import CertificateFiles
from tests.e2e.kubernetes.control_plane import PROGRAMS
from tests.repository.deploy.stack import DEPLOY

pytestmark = pytest.mark.needs("kubernetes")

CHART = DEPLOY / "helm"
GUIDE = (DEPLOY.parent / "docs/guides/helm.md").read_text()
OWN_SECRETS = (
    "tls.source=secrets",
    *(f"tls.secrets.{it}=my-{it}" for it in ("server", "peer", "proxy", "root")),
)
VARIANTS = {
    "default": (),
    "everything": (
        *("auth.enabled=true", "auth.users[0].name=ann", "backup.enabled=true", "restore.claim=old"),
        *("monitoring.podMonitor=true", "monitoring.rules=true", "monitoring.dashboard=true"),
        *("monitoring.labels.release=prometheus", "node.podLabels.team=a", "image.pullSecrets={registry}"),
    ),
    "cert-manager": ("tls.source=cert-manager", "tls.issuerRef.name=ca", "replicas=9"),
    "secrets and S3": (
        *(*OWN_SECRETS, "replicas=1", "backup.enabled=true", "backup.url=s3://new/a"),
        *("restore.url=s3://old/a", "restore.revision=1800000000000001", "restore.credentialsSecret=my-aws"),
    ),
}
each_variant = pytest.mark.parametrize("settings", VARIANTS.values(), ids=VARIANTS)


def helm(*arguments, settings=(), values="", chart=CHART):
    command = [PROGRAMS / "helm", *arguments, chart, "--values=-", *(f"--set={it}" for it in settings)]
    return subprocess.run(command, input=values, capture_output=True, text=True, check=False)


@cache
def rendered(*settings, values=""):
    done = helm("template", "db", "--namespace=ns", settings=settings, values=values)
    assert done.returncode == 0, done.stderr
    return [it for it in yaml.safe_load_all(done.stdout) if it]


def named(objects, kind):
    return {it["metadata"]["name"]: it for it in objects if it["kind"] == kind}


def pods(objects):
    """Return the pods and pod templates by their object's name."""
    having = [it for it in objects if it["kind"] in ("StatefulSet", "Deployment", "Job", "Pod")]
    return {it["metadata"]["name"]: it["spec"].get("template", it) for it in having}


def configuration(kind, pod, name=""):
    arguments = [it.replace("$(POD)", name) for it in pod["spec"]["containers"][0]["args"]]
    return load(kind, "program", "0", "", arguments, {})


@each_variant
def test_lint(settings):
    done = helm("lint", "--strict", settings=settings)
    assert done.returncode == 0, done.stdout


@each_variant
def test_nodes_proxies_and_jobs_agree_on_the_members(settings):
    objects = rendered(*settings)
    templates, services = pods(objects), named(objects, "Service")
    names = [f"db-raftd-{it}" for it in range(named(objects, "StatefulSet")["db-raftd"]["spec"]["replicas"])]
    declared = {name: f"https://{name}.ns.svc:2380" for name in names}
    nodes = [configuration(NodeConfiguration, templates["db-raftd"], name) for name in names]
    assert all(node.members == declared and node.name in services for node in nodes)
    proxy = configuration(ProxyConfiguration, templates["db-raftd-proxy"])
    assert proxy.endpoints == tuple(node.client_urls[0] for node in nodes[:3])
    listed = ",".join(map("=".join, declared.items()))
    assert templates["db-raftd-remove-members"]["spec"]["containers"][0]["command"][-1].split()[-1] == listed
    assert named(objects, "ConfigMap")["db-raftd-members"]["data"]["members"] == listed


@each_variant
def test_pods_are_restricted_and_have_their_volumes(settings):
    objects = rendered(*settings)
    secrets = {*named(objects, "Secret"), *named(objects, "Certificate")}
    for pod in (it["spec"] for it in pods(objects).values()):
        assert pod["securityContext"]["runAsNonRoot"]
        assert not pod["automountServiceAccountToken"]
        containers = pod["containers"] + pod.get("initContainers", [])
        assert all(it["securityContext"]["readOnlyRootFilesystem"] for it in containers)
        mounted = {mount["name"] for it in containers for mount in it["volumeMounts"]}
        assert mounted - {"data"} == {it["name"] for it in pod["volumes"]}
        wanted = {it["secret"]["secretName"] for it in pod["volumes"] if "secret" in it}
        assert wanted <= secrets if secrets else all(it.startswith("my-") for it in wanted)


def test_selectors_find_their_pods():
    objects = rendered(*VARIANTS["everything"])
    labels = {name: it["metadata"]["labels"].items() for name, it in pods(objects).items()}
    selectors = [named(objects, "Service")["db-raftd"]["spec"]["selector"]]
    for kind in ("PodDisruptionBudget", "PodMonitor"):
        selectors += [it["spec"]["selector"]["matchLabels"] for it in named(objects, kind).values()]
    found = [name for it in selectors for name in labels if it.items() <= labels[name]]
    assert sorted(found) == 2 * ["db-raftd"] + ["db-raftd-backup"] + 3 * ["db-raftd-proxy"]


def test_the_uploader_gets_its_size_limit():
    pod = pods(rendered("backup.enabled=true", "backup.maxSize=20Gi"))["db-raftd-backup"]
    assert "--max-size=20Gi" in pod["spec"]["containers"][0]["args"]


def test_scaling_restarts_no_proxy_and_no_stopping_pod_removes_a_member():
    three, five = pods(rendered()), pods(rendered("replicas=5"))
    assert three["db-raftd-proxy"] == five["db-raftd-proxy"]
    assert "lifecycle" not in three["db-raftd"]["spec"]["containers"][0]


@pytest.mark.parametrize("replicas", [1, 3])
def test_the_hook_reaches_a_quorum_whichever_nodes_are_down(replicas):
    """Otherwise it would take the cluster for dead, and let the upgrade stop the nodes that work."""
    hook = pods(rendered(f"replicas={replicas}"))["db-raftd-remove-members"]["spec"]["containers"][0]
    (endpoints,) = (it["value"] for it in hook["env"] if it["name"] == "CLIENTCTL_ENDPOINTS")
    most = json.loads((CHART / "values.schema.json").read_text())["properties"]["replicas"]["maximum"]
    assert endpoints.split(",") == [f"https://db-raftd-{it}.ns.svc:2379" for it in range(most // 2 + 1)]


def test_a_rollback_adds_the_members_that_a_failed_upgrade_removed(tmp_path):
    """The Job of the former revision still exists then, so it does not run again."""
    job = named(rendered(), "Job")["db-raftd-add-members"]
    assert job["metadata"]["annotations"]["helm.sh/hook"] == "pre-rollback"
    clientctl = tmp_path / "clientctl"
    clientctl.write_text(
        '#!/bin/sh\n[ "$2" = list ] && echo "1, started, db-raftd-1, https://db-raftd-1.ns.svc:2380, , false"'
        ' || echo "$@" >&2'
    )
    clientctl.chmod(0o700)
    command = [it.replace("$$", "$") for it in job["spec"]["template"]["spec"]["containers"][0]["command"]]
    done = subprocess.run(
        command, env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, capture_output=True, text=True, check=True
    )
    assert done.stderr.splitlines() == [
        f"member add db-raftd-{it} --peer-urls https://db-raftd-{it}.ns.svc:2380" for it in (0, 2)
    ]


@pytest.mark.parametrize(
    ("release", "status", "calls"),
    [
        ((), 0, ["clientctl member apply"]),
        ((), 3, ["clientctl member apply"]),
        ((), 1, ["clientctl member apply", "sleep 300"]),
        (("replicas=5",), 0, []),
        (None, 0, []),
    ],
    ids=["done", "blocked", "superseded", "upgraded", "uninstalled"],
)
def test_a_job_acts_only_while_it_is_that_of_the_release(tmp_path, release, status, calls):
    assert run_job(tmp_path, "db-raftd-members-", (), release, status) == (status, calls)


@pytest.mark.parametrize(("release", "enables"), [(("auth.enabled=true",), True), ((), False), (None, False)])
def test_a_job_that_was_left_behind_does_not_enable_authentication(tmp_path, release, enables):
    status, calls = run_job(tmp_path, "db-raftd-users-", ("auth.enabled=true",), release, 0)
    assert (status, "clientctl user declare" in calls) == (0, enables)


def run_job(tmp_path, prefix, settings, release, status):
    """Run the script of a Job that `settings` have created, while the release has the settings `release`, and
    clientctl exits with `status`. Return the script's status and its calls."""
    (job,) = (it for name, it in pods(rendered(*settings)).items() if name.startswith(prefix))
    (container,) = job["spec"]["containers"]
    maps = {} if release is None else named(rendered(*release), "ConfigMap")
    sources = {it["name"]: it["valueFrom"]["configMapKeyRef"] for it in container["env"] if "valueFrom" in it}
    assert all(it["optional"] for it in sources.values())
    given = {name: maps[it["name"]]["data"][it["key"]] for name, it in sources.items() if maps}
    for program, ending in (("clientctl", status), ("sleep", 0)):
        (tmp_path / program).write_text(f"#!/bin/sh\necho {program} $1 $2; exit {ending}")
        (tmp_path / program).chmod(0o700)
    command = [it.replace("$$", "$") for it in container["command"]]
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"} | given
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout.splitlines()


@pytest.mark.parametrize(
    ("files", "answering", "outcome"),
    [
        ((), "python3", "founds"),
        (("log.mdb", "NO-DATA"), "python3", "founds"),
        (("log.mdb",), "python3", "starts"),
        ((), "clientctl", "starts"),
        ((), "", "waits"),
        (("log.mdb", "NO-DATA"), "", "waits"),
    ],
)
def test_an_empty_node_founds_a_cluster_only_while_the_job_answers(tmp_path, files, answering, outcome):
    pod = pods(rendered())["db-raftd"]
    assert configuration(NodeConfiguration, pod, "db-raftd-0").initial_cluster_state == "existing"
    (data := tmp_path / "data").mkdir()
    for name in files:
        (data / name).touch()
    for program in ("python3", "clientctl", "raftd", "sleep"):
        (tmp_path / program).write_text(f"#!/bin/sh\nexit {int(program not in (answering, 'raftd'))}")
        (tmp_path / program).chmod(0o700)
    command = [
        word.replace("/var/lib/raftd", str(tmp_path)) for word in pod["spec"]["containers"][0]["command"]
    ]
    done = subprocess.run(
        command, env={"PATH": f"{tmp_path}:/usr/bin:/bin"}, capture_output=True, check=False
    )
    started = "founds" if (data / "NEW-CLUSTER").exists() else "starts"
    assert ("waits" if done.returncode else started) == outcome


def test_an_upgrade_has_no_job_that_allows_bootstrapping():
    assert "name: db-raftd-founding-" in helm("template", "db").stdout
    assert "name: db-raftd-founding-" not in helm("template", "db", "--is-upgrade").stdout


@pytest.mark.parametrize("name", ["db-raftd", "db-raftd-proxy"])
def test_servers_avoid_each_others_machines_whatever_other_labels_these_have(name):
    preferred = "preferredDuringSchedulingIgnoredDuringExecution"
    own = {"nodeAffinity": {"a": "b"}, "podAntiAffinity": {preferred: [{"weight": 1}]}}
    for given in ({}, own):
        pod = pods(rendered(values=json.dumps({it: {"affinity": given} for it in ("node", "proxy")})))[name]
        *others, rule = pod["spec"]["affinity"]["podAntiAffinity"][preferred]
        selector = {"matchLabels": pod["metadata"]["labels"]}
        assert rule["podAffinityTerm"] == {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
        assert others == ([{"weight": 1}] if given else [])
        assert pod["spec"]["affinity"].get("nodeAffinity") == given.get("nodeAffinity")


@pytest.mark.parametrize("setting", ["monitoring.rules=true", "monitoring.dashboard=true"])
def test_a_copy_without_symbolic_links_renders_no_empty_monitoring(tmp_path, setting):
    copy = shutil.copytree(CHART, tmp_path / "chart", ignore=shutil.ignore_patterns("files"))
    assert helm("template", "db", chart=copy).returncode == 0
    assert "use the packaged chart" in helm("template", "db", chart=copy, settings=[setting]).stderr


def test_the_guides_ca_keeps_its_key_and_is_renewed_before_its_alert():
    manifests = yaml.safe_load_all(re.search(r"<<END\n(.+?)^END", GUIDE, re.DOTALL | re.MULTILINE)[1])
    (ca,) = (it["spec"] for it in manifests if it["kind"] == "Certificate")
    assert ca["privateKey"]["rotationPolicy"] == "Never"
    # The Secrets get the renewed CA with their own next renewal, within 90 days.
    assert int(ca["renewBefore"].removesuffix("h")) > (180 + 90) * 24


def test_generated_certificates_load_and_name_their_holders(tmp_path):
    secrets, identities = named(rendered(), "Secret"), {}
    for purpose in ("server", "peer", "proxy", "root", "client"):
        for name, content in secrets[f"db-raftd-{purpose}"]["data"].items():
            (tmp_path / name).touch(0o600)
            (tmp_path / name).write_bytes(b64decode(content))
        files = CertificateFiles(tmp_path / "tls.crt", tmp_path / "tls.key", tmp_path / "ca.crt", None, ())
        identities[purpose] = loader.load(
            files, loader.Usage, datetime.now(UTC), needs_identity=False
        ).identity
    assert {it: identities[it] for it in identities if identities[it]} == {
        "proxy": Identity("db-raftd", Role.PROXY, "proxy")
    }
    server = loader.parse_certificate(b64decode(secrets["db-raftd-server"]["data"]["tls.crt"]))
    names = server.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    most = json.loads((CHART / "values.schema.json").read_text())["properties"]["replicas"]["maximum"]
    assert {"db-raftd.ns.svc", f"db-raftd-{most - 1}.ns.svc"} <= set(names.get_values_for_type(x509.DNSName))


def test_a_bumped_revision_is_restored_exactly():
    objects = rendered(values="restore: {url: s3://old/a, revision: 1800000000000001}")
    (restore,) = pods(objects)["db-raftd"]["spec"]["initContainers"]
    assert restore["args"] == ["s3://old/a", "--rev=1800000000000001"]


def test_the_monitoring_objects_have_the_projects_files():
    objects = rendered(*VARIANTS["everything"])
    rules = named(objects, "PrometheusRule")["db-raftd"]
    assert rules["spec"] == yaml.safe_load((DEPLOY / "prometheus/alerts.yml").read_text())
    assert rules["metadata"]["labels"]["release"] == "prometheus"
    dashboard = named(objects, "ConfigMap")["db-raftd-dashboard"]["data"]["raftd.json"]
    assert dashboard == (DEPLOY / "grafana/raftd.json").read_text()


@pytest.mark.parametrize("values", re.findall(r"```yaml\n(.+?)```", GUIDE, re.DOTALL))
def test_the_values_of_the_guide_add_objects(values):
    assert len(rendered(values=values)) > len(rendered())


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["replicas=0"], "replicas"),
        (["replicaCount=3"], "replicaCount"),
        (["backup.enabled=true", "backup.url=/backup"], "url"),
        (["backup.url=s3://a"], "set backup.enabled"),
        (["restore.url=s3://a", "restore.claim=b"], "cannot be used together"),
        (["restore.revision=7"], "set restore.url or restore.claim"),
        (["restore.claim=b", "restore.time=15m ago"], "time"),
        (["auth.users[0].name=ann"], "without auth.enabled"),
        (["tls.source=cert-manager"], "tls.issuerRef.name"),
        (OWN_SECRETS[:-1], "set tls.secrets.root"),
        (["fullnameOverride=1st"], "set fullnameOverride"),
    ],
)
def test_wrong_values_are_refused(settings, message):
    done = helm("template", "db", settings=settings)
    assert done.returncode
    assert message in done.stderr
