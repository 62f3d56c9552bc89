"""`bench compare --production` gives raftd and a real etcd the same TLS, user and load."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench.clusters import programs
from tests.support.processes.commands import patient_environment
from tests.support.waiting import BOUND_S

pytestmark = [pytest.mark.processes, pytest.mark.needs("etcd", "etcdctl")]

LOAD = """
import json, subprocess, sys

if "-help" in sys.argv:
    sys.exit("  -rate float")
flags = dict(zip(sys.argv[1::2], sys.argv[2::2]))
files = [f"--{flag}={flags['-certs']}/{name}" for flag, name in
         (("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key"))]
etcdctl = ["etcdctl", f"--endpoints={flags['-endpoints']}", f"--user={flags['-user']}", *files]
subprocess.run([*etcdctl, "put", "key", "value"], check=True, capture_output=True)
denied = subprocess.run([*etcdctl, "put", "zone", "value"], capture_output=True, text=True)
assert "permission denied" in denied.stderr, denied
with open(f"{sys.argv[0]}.calls", "a") as calls:
    print(len(flags["-endpoints"].split(",")), flags.get("-rate", "unpaced"), flags["-size"], file=calls)
print(json.dumps({"ops": 7, "ops_per_s": 70, "p50_ms": 700}))
"""


def test_all_clusters_serve_a_restricted_user_over_mutual_tls(tmp_path):
    load, results = tmp_path / "load.py", tmp_path / "results.json"
    load.write_text(LOAD)
    flags = ("--production", "--sync-delay", "2", "--rounds", "1", "--json", str(results))
    flags += ("--task", "put, 200 per", "--task", "busy", "--third", "etcd")
    command = programs.command("bench", "compare", "--peer-load", f"{sys.executable} {load}", *flags)
    # Beside the busy loops, checking the password may take longer than etcdctl's two seconds.
    timeouts = dict.fromkeys(("ETCDCTL_DIAL_TIMEOUT", "ETCDCTL_COMMAND_TIMEOUT"), f"{BOUND_S}s")
    environment = patient_environment() | timeouts
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=BOUND_S, env=environment
    )
    assert done.returncode == 0, done.stderr
    runs = json.loads(results.read_text())["runs"]
    assert {(it["task"], it["way"]) for it in runs} == {
        (task, way)
        for task in ("put, 200 per second", "put, 1 client, beside 6 busy loops")
        for way in ("stock", "stock-nodes", "etcd", "third")
    }
    assert {(it["operations"], it["ops_per_s"], it["latency_ms"]["p50"]) for it in runs} == {(7, 70, 700)}
    calls = [line.split() for line in Path(f"{load}.calls").read_text().splitlines()]
    assert {(int(endpoints), rate.partition(".")[0], size) for endpoints, rate, size in calls} == {
        (endpoints, rate, "1000") for endpoints in (1, 3) for rate in ("200", "unpaced")
    }


def test_both_systems_are_compacted_in_the_steady_state(tmp_path):
    flags = ("--task=steady state", "--way=stock", "--rounds=1", "--trials=0", "--seconds=6", "--json=-")
    command = programs.command("bench", "compare", *flags, f"--data-dir={tmp_path}")
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=patient_environment())
    assert done.returncode == 0, done.stderr
    runs = json.loads(done.stdout)["runs"]
    assert {it["way"]: it["compactions"] > 0 for it in runs} == {"stock": True, "etcd": True}
