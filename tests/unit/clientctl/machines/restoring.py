"""Runs the plans of restores on nodes that are directories."""

import itertools
import shutil
from dataclasses import replace
from pathlib import Path

from clientctl.tools.machines.plan.planning import Phase
from clientctl.tools.machines.restore import observation, planning
from clientctl.tools.machines.system_python import restorer
from clientctl.tools.machines.system_python.host import has_data, write_text
from tests.unit.clientctl.machines.observations import NODES, cluster_status, observed, plan

SNAPSHOT = observation.Snapshot("revision 7", 7, 1000, str)
FILES = ("data.mdb", "log.mdb")


class Crash(Exception):
    pass


class Nodes:
    """Each file of a node says where its data is from. After `changes_left` changes, the next one crashes."""

    def __init__(self, root):
        self.root, self.changes_left, self.members = root, -1, NODES
        self.reset()

    def reset(self):
        shutil.rmtree(self.root, ignore_errors=True)
        for name in NODES:
            self.fill(f"/var/lib/raftd/{name}", "old")

    def fill(self, directory, text):
        for file in FILES:
            write_text(Path(f"{self.root}{directory}/{file}"), text)

    def data(self, *names):
        return {
            (self.root / "var/lib/raftd" / name / file).read_text()
            for name in names or NODES
            for file in FILES
        }

    def crashing(self, function):
        def call(*arguments):
            self.changes_left -= 1
            if self.changes_left == -1:
                raise Crash
            return function(*arguments)

        return call

    def seen(self, dead=()):
        volumes = {name: restorer.volume(name) for name in NODES if name not in dead}
        seen = observed(volumes=volumes, cluster=cluster_status(self.members))
        seen.inspection.unreachable |= dict.fromkeys(dead, "timed out")
        for name in NODES:
            seen.claims[name]["has_data"] = has_data(self.root / "var/lib/raftd" / name)
        data = {}
        for directory in {file.parent for file in self.root.glob("var/lib/raftd/**/*.mdb")}:
            tables, log = (directory / file for file in FILES)
            cluster_id = self.cluster_id(log.read_text()) if log.exists() else None
            data[f"/{directory.relative_to(self.root)}"] = {
                "cluster_id": cluster_id,
                "has_tables": tables.exists(),
                "revision": cluster_id or 0,
                "written_ms": 0,
            }
        return replace(seen, data=data)

    def cluster_id(self, text):
        """0 for restored data with which no cluster has run."""
        return {"old": 1, "written": 2}.get(text, 0)

    def restore(self, command, text="", dead=(), finishes=True):
        seen = self.seen(dead)
        record, made = self.plan(seen, command)
        self.apply(seen, record, made, text)
        if finishes:
            self.finish(record)
        return made

    def plan(self, seen, command, snapshot=SNAPSHOT, now_s=1):
        delivery = plan(seen, restores=True)
        record = planning.choose_record(seen, planning.choose_nodes(seen, delivery), command, "", now_s)
        if planning.needs_snapshot(record) and command != planning.UNDO:
            record["title"] = snapshot.title
        return record, planning.plan_restore(seen, delivery, record, snapshot)

    def apply(self, seen, record, made, text):
        own = {
            name: record | {"incoming": planning.incoming_of(seen, record, name)} for name in record["nodes"]
        }
        if planning.needs_snapshot(record) and record["command"] == planning.UNDO:
            text = self.snapshot_of(planning.earlier_copies(seen, record), record)
        for name in made.names_in(Phase.STAGE_DATA):
            restorer.discard(name)
            self.fill(own[name]["incoming"], text)
            restorer._save_stage(name, own[name], restorer.STAGED)
        for name in filter(own.get, made.names_in(Phase.STOP_NODES)):
            restorer.stop(name, own[name])
        for name in made.names_in(Phase.SWITCH_DATA):
            restorer.switch(name, record["id"])

    def snapshot_of(self, copies, record):
        """Return the text of the data that an undoing makes from the earlier data."""
        files = [Path(f"{self.root}{path}/{FILES[0]}") for paths in copies.values() for path in paths]
        (text,) = {file.read_text() for file in files if file.exists()}
        return text

    def finish(self, record):
        for name in record["nodes"]:
            restorer.finish(name, record["id"])

    def each_interruption(self, command, prepare=lambda: None):
        """Yield after each point at which a command leaves a restore unfinished."""
        for changes in itertools.count():
            self.reset()
            prepare()
            self.changes_left = changes
            try:
                self.restore(command, "first")
            except Crash:
                if self.seen().unfinished_restore:
                    yield
            else:
                assert changes > 20
                return


def install(made, monkeypatch):
    monkeypatch.setattr(restorer.os, "fsync", lambda _: None)
    monkeypatch.setattr(restorer, "root", lambda: str(made.root))
    monkeypatch.setattr(restorer, "write_text", made.crashing(write_text))
    monkeypatch.setattr(Path, "rename", made.crashing(Path.rename))
    return made
