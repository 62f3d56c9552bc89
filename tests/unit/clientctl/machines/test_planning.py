"""The plans of `deliver` and `teardown`, for observations that are made up."""

from dataclasses import replace
from pathlib import Path

import pytest

from clientctl.tools.certificates.issuing import Holder
from clientctl.tools.machines import teardown
from clientctl.tools.machines.describe.last_seen import LastSeen
from clientctl.tools.machines.describe.manifests import Manifest
from clientctl.tools.machines.observe.offers import Choice
from clientctl.tools.machines.plan.outcomes import CLUSTER
from clientctl.tools.machines.plan.planning import Phase
from clientctl.tools.machines.raftd_python.receiver import EMPTY, JOINING, MEMBER
from clientctl.tools.machines.ssh.remote import Reply
from clientctl.tools.members.cluster_status import ClusterStatus
from clientctl.tools.users.changes import Accounts
from raftd.shared.tls.identity import Role
from tests.unit.clientctl.machines.observations import (
    DESCRIPTION,
    MACHINES,
    MANIFEST,
    NEWER,
    NODES,
    OLD,
    cluster_status,
    observed,
    plan,
    wipe,
)


def for_good(seen, **options):
    return [f"{step.name}: {step.text}" for step in plan(seen, **options).steps if step.is_final]


def bootstraps(seen, **options):
    made = plan(seen, **options)
    assert CLUSTER not in made.excluded or not made.names_in(Phase.START)
    return made.names_in(Phase.BOOTSTRAP) == NODES


def test_a_cluster_that_is_up_to_date_is_only_checked():
    assert [step[:2] for step in plan(observed()).steps] == [
        (Phase.CHANGE_MEMBERS, CLUSTER),
        (Phase.CHECK_SERVERS, CLUSTER),
        (Phase.CHECK_CLIENTS, "app"),
        (Phase.CHECK_BACKUP, "p1"),
    ]


def test_software_that_no_machine_would_get_is_refused():
    named, same = Choice(Path("older")), NEWER._replace(release=OLD)
    assert "add --upgrade" in plan(observed(software=NEWER), software=named).refusal
    assert not plan(observed(software=same), software=named).refusal
    upgrade = plan(observed(software=NEWER), software=named._replace(upgrades=True))
    assert upgrade.names_in(Phase.INSTALL_SOFTWARE) == list(MACHINES)


def test_a_reinstallation_plans_the_restart_of_what_runs():
    seen = observed(software=NEWER)
    wipe(seen, "n1")
    del seen.previews["n1"]
    restarts = [(step.name, *step.units) for step in plan(seen).steps if step.text.startswith("restart")]
    assert restarts == [("n1", "raftd@n1")]


def test_a_directory_founds_a_second_cluster_only_on_request():
    assert bootstraps(observed(EMPTY, is_bootstrapped=False))
    assert not bootstraps(observed(EMPTY))
    assert "give --new-cluster" in dict(plan(observed(EMPTY)).problems)[CLUSTER]
    assert bootstraps(observed(EMPTY), bootstraps_again=True)


def test_a_cluster_that_only_a_proxy_remembers_is_not_bootstrapped_again():
    seen = observed(EMPTY, is_bootstrapped=False, cluster=cluster_status(NODES, by_node=False))
    assert not bootstraps(seen)
    assert bootstraps(seen, bootstraps_again=True)


def test_no_cluster_is_bootstrapped_beside_one_that_runs_elsewhere():
    assert not bootstraps(observed(EMPTY, cluster=cluster_status(["elsewhere"])), bootstraps_again=True)


def test_no_cluster_is_bootstrapped_while_a_node_waits_to_join_or_cannot_be_asked():
    waiting, silent = observed(EMPTY), observed(EMPTY)
    waiting.previews["n2"] = Reply(node=JOINING)
    silent.inspection.unreachable["n2"] = "timed out"
    assert not bootstraps(waiting, bootstraps_again=True)
    assert not bootstraps(silent, bootstraps_again=True)


@pytest.mark.parametrize("witness", ["preview", "volume", "report"])
def test_empty_nodes_join_a_listed_one_with_data(witness):
    seen = observed(
        EMPTY, previews={}, cluster=cluster_status(["n2"]) if witness == "report" else ClusterStatus()
    )
    seen.claims["n2"]["has_data"] = witness == "volume"
    if witness == "preview":
        seen.previews["n2"] = Reply(node=MEMBER)
    assert "--new-cluster needs empty nodes" in plan(seen, bootstraps_again=True).refusal
    assert "n1" in plan(seen).names_in(Phase.START)
    assert "n1" in plan(seen).names_in(Phase.CHANGE_MEMBERS)


def test_an_upgrade_restarts_the_leader_last_and_needs_all_servers():
    seen, upgrade = observed(software=NEWER), Choice(upgrades=True)
    assert plan(seen, software=upgrade).names_in(Phase.RESTART_NODES) == ["n2", "n3", "n1"]
    assert not for_good(seen, software=upgrade)
    seen.inspection.unreachable["p1"] = "timed out"
    assert not plan(seen, software=upgrade).steps


def test_revocations_are_delivered_although_a_machine_and_the_cluster_are_down():
    seen = observed(EMPTY)
    seen.inspection.unreachable["n1"] = "timed out"
    seen.previews["p1"] = Reply(node=EMPTY, files=["client.crl"])
    assert [step[:3] for step in plan(seen).steps] == [(Phase.INSTALL_FOLDERS, "p1", "write client.crl")]


def test_irreversible_steps_are_marked():
    def without(name):
        return replace(DESCRIPTION, machines=[it for it in DESCRIPTION.machines if it.name != name])

    (retired,) = for_good(observed(description=without("n3"), retiring=[MACHINES["n3"]]))
    assert retired.startswith("n3: remove it from the cluster; revoke it; stop it")
    (stopped,) = for_good(observed(description=without("app"), revoked=[MACHINES["app"]]))
    assert stopped.startswith("app: stop it")
    assert for_good(observed(revoked_holders=["alice", "long-gone"])) == ["(cluster): revoke alice"]
    assert for_good(observed(), replaced=["n2"]) == ["n2: remove its member, and move its data aside"]
    assert for_good(observed(cluster=cluster_status(NODES[:2]))) == [
        "n3: move its data aside, and join the cluster"
    ]
    (seen := observed()).previews["p1"] = Reply(node=EMPTY, surplus=["raftd-backup"])
    assert for_good(seen) == ["p1: stop raftd-backup"]


def test_one_machine_of_another_directory_stops_all_until_it_is_taken_over():
    seen = observed()
    seen.claims["app"]["manifest"] = Manifest("ours", {"bob": "a person"}).following([MANIFEST]).as_json()
    assert (plan(seen).steps, "--take-over" in plan(seen).refusal) == ((), True)
    (step,) = for_good(seen, takes_over=True)
    assert "bob is a person there, and absent here" in step
    assert plan(seen, takes_over=True).names_in(Phase.INSTALL_FOLDERS) == list(MACHINES)


@pytest.mark.parametrize("data", [False, True])
@pytest.mark.parametrize("backup", [False, True])
def test_a_teardown_deletes_only_what_it_is_told_to(data, backup):
    found = {"services": ["raftd@n1"], "has_renewal": True, "has_programs": True, "settings": ["/key"]}
    found |= {"data": ["/data"], "backup": ["/backup/0001-a"]}
    made = teardown.plan_teardown({"n1": found}, {}, "", teardown.Deletions(data, backup))
    phases = (teardown.Phase.DELETE_DATA, teardown.Phase.DELETE_BACKUP, teardown.Phase.RELEASE_CLAIM)
    assert [bool(made.names_in(phase)) for phase in phases] == [data, backup, data and backup]
    assert not teardown.plan_teardown(
        {"n1": found}, {}, "it is older", teardown.Deletions(data, backup)
    ).steps


def test_obstacles_to_nginx_are_reported_beforehand():
    seen = observed(description=replace(DESCRIPTION, nginx=16), software=NEWER)
    wipe(seen, "p1")
    seen.inspection.facts["p1"]["enforces_selinux"] = True
    made = plan(seen)
    assert "clientctl setup --nginx 3" in dict(made.problems)["p1"]
    assert "p1 enforces SELinux" in made.warnings[0]


def test_nodes_of_different_clusters_are_refused_at_once():
    seen = observed(cluster=cluster_status(NODES[:2]))
    seen.cluster.nodes[3] = returned = cluster_status(NODES).leader
    seen.cluster.leader.table.cluster_id, returned.table.cluster_id, returned.table.member_id = 1, 2, 3
    assert "`clientctl deliver --replace n3`" in dict(plan(seen).problems)[CLUSTER]
    assert not plan(seen).names_in(Phase.CHANGE_MEMBERS)
    assert plan(seen, replaced=["n3"]).names_in(Phase.REPLACE) == ["n3"]


def test_neither_of_two_equal_clusters_is_called_the_foreign_one():
    seen = observed(cluster=cluster_status(["n1"]))
    seen.cluster.nodes[2] = returned = cluster_status(["n2"]).leader
    returned.table.members[0].id = returned.table.member_id = returned.table.leader = 2
    seen.cluster.leader.table.cluster_id, returned.table.cluster_id = 1, 2
    problem = dict(plan(seen).problems)[CLUSTER]
    assert "n1 and n2 lead different clusters" in problem
    assert "`clientctl deliver --replace NAME`" in problem


@pytest.mark.parametrize(
    ("changes", "warns"),
    [
        ({}, False),
        ({"system": "ubuntu 24.04"}, True),
        ({"system": "amzn 2023"}, True),
        ({"system": "ubuntu 24.04", "swap_mib": 511}, False),
        ({"system": "ubuntu 24.04", "memory_mib": 904}, False),
    ],
)
def test_servers_whose_updates_may_exhaust_the_memory_get_one_warning_and_raftd(changes, warns):
    seen = observed(software=NEWER)
    for facts in seen.inspection.facts.values():
        facts.update(changes)
    made = plan(seen, software=Choice(upgrades=True))
    assert [it.partition(", a system update")[0] for it in made.warnings] == ["on n1, n2, n3, p1"] * warns
    assert made.names_in(Phase.INSTALL_SOFTWARE) == list(MACHINES)


@pytest.mark.parametrize(("nginx", "warns"), [(2, True), (0, False)])
def test_enforcing_selinux_gets_a_warning_before_nginx_starts(nginx, warns):
    seen = observed(description=replace(DESCRIPTION, nginx=nginx))
    seen.inspection.facts["p1"]["enforces_selinux"] = True
    assert ("p1 enforces SELinux" in str(plan(seen).warnings), plan(seen).problems) == (warns, [])


@pytest.mark.parametrize("upgrades", [True, False])
def test_an_upgrade_under_selinux_names_each_port_of_nginx(upgrades):
    seen = observed(description=replace(DESCRIPTION, nginx=2), software=NEWER)
    seen.inspection.facts["p1"] |= {"enforces_selinux": True, "running": ["raftd-nginx"]}
    warnings = str(plan(seen, software=Choice(upgrades=upgrades)).warnings)
    assert ("tcp 5379`" in warnings, "tcp 5400`" in warnings) == (upgrades, upgrades)


def of_users(seen, **options):
    steps = plan(seen, **options).steps
    return [f"{'! ' * it.is_final}{it.text}" for it in steps if it.phase is Phase.CHANGE_USERS]


FIRST_USERS = ["create the user app for the keys under app/", "enable authentication"]


def test_only_a_new_cluster_gets_authentication_unasked():
    new, running = observed(EMPTY, is_bootstrapped=False), observed(accounts=Accounts())
    assert (of_users(new), of_users(new, accepts_open=True)) == (FIRST_USERS, [])
    assert (of_users(running), of_users(running, enables_auth=True)) == ([], FIRST_USERS)


def test_an_interrupted_first_delivery_is_told_from_a_cluster_that_was_opened():
    seen = observed(accounts=Accounts(), last_seen=LastSeen(True))
    assert (of_users(seen), plan(seen).warnings) == (FIRST_USERS, [])
    opened = replace(seen, accounts=Accounts(users={"root"}))
    assert of_users(opened) == []
    assert "has been turned off" in plan(opened).warnings[0]


def test_the_plan_names_each_user_and_marks_a_withdrawal():
    people = [Holder("alice", Role.ADMIN), Holder("bob", Role.CLIENT)]
    found = Accounts(True, {"root", "app", "old", "ann"}, records={"old": {}}, roles_of={"app": ["app"]})
    assert of_users(observed(description=replace(DESCRIPTION, people=people), accounts=found)) == [
        "adopt the user app, which already exists, leaving it unchanged (roles: app)",
        "! create the user alice with the root role",
        "create the user bob for the keys under bob/",
        "! delete the user old",
    ]


def test_only_an_existing_cluster_is_asked_before_it_gets_wide_access():
    with_admin = replace(DESCRIPTION, people=[Holder("alice", Role.ADMIN)])
    assert "!" not in "".join(of_users(observed(EMPTY, is_bootstrapped=False, description=with_admin)))
    (unseen,) = of_users(observed(description=with_admin, accounts=None), enables_auth=True)
    assert unseen == "! enable authentication, with users for root, app, alice (as root)"
    (shared,) = of_users(observed(accounts=Accounts(True, {"root"}, {"app"})))
    assert shared.startswith("! create the user app")
    same_name = Accounts(users={"root"}, roles_of={"root": []})
    assert of_users(observed(accounts=same_name), enables_auth=True)[-1].startswith("! enable authentication")
