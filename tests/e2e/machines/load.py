"""A client on a machine that keeps writing, and the check that the cluster has what it acknowledged."""

import base64
import json
import re
import subprocess
from pathlib import Path

from tests.support.waiting import BOUND_S, block_until

START = 'exec /opt/raftd/venv/bin/python /root/writer.py "$1"'


def restored_revision(printed):
    """Return the revision that `clientctl backup restore` names, or 0."""
    found = re.search(r"has revision (\d+)", printed)
    return int(found[1]) if found else 0


class Load:
    """The writer's output is kept on the host, so it survives the machine."""

    def __init__(self, machine, directory, prefix, program="writer.py"):
        self._machine, self._log, self._prefix = machine, directory / "writes", prefix
        self._writer = None
        self._runs = 0
        self._excused = set()
        machine.write("/root/writer.py", Path(__file__).with_name(program).read_text())

    def start(self):
        self._runs += 1
        argv = self._machine.argv("sh", "-c", START, "sh", f"{self._prefix}{self._runs}-")
        with self._log.open("ab") as log:
            self._writer = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=log)
        self.wait_for_a_write()

    def stop(self):
        if self._writer is not None:
            self._writer.communicate(timeout=BOUND_S)
            self._writer = None

    def acknowledged(self):
        """Return the revision of each key."""
        return {key: int(result) for key, result in self._results() if result.isdecimal()}

    def wait_for_a_write(self):
        before = len(self.acknowledged())
        block_until(
            lambda: len(self.acknowledged()) > before, lambda: f"the last writes: {self._results()[-3:]}"
        )

    def wait_for_writes_in_a_row(self, count):
        before = len(self._results())

        def have_succeeded():
            last = self._results()[before:][-count:]
            return sum(result.isdecimal() for _, result in last) == count

        block_until(have_succeeded, lambda: f"the last writes: {self._results()[-3:]}")

    def wait_for_the_backup(self, machine, url):
        """Wait until the backup has all acknowledged writes. Returns the last one's revision."""
        last = max(self.acknowledged().values())
        trial = f"rm -f /root/trial.db; clientctl backup restore {url} /root/trial.db"
        block_until(lambda: restored_revision(machine.attempt(trial).stdout) >= last)
        return last

    def excuse(self, lost=lambda revision: False):
        """Accept the errors so far, and the loss of the writes at whose revisions `lost` is true."""
        self._excused |= {key for key, it in self._results() if not it.isdecimal() or lost(int(it))}

    def check(self):
        """Check that writes succeed, that none has failed, and that each was applied once and is there."""
        self.wait_for_a_write()
        results = {key: result for key, result in self._results() if key not in self._excused}
        reply = json.loads(
            self._machine.shell(f"clientctl --timeout 60s get {self._prefix} --prefix -w json")
        )
        stored = {base64.b64decode(it["key"]).decode(): it for it in reply["kvs"]}
        found = {key: (str(it["mod_revision"]), it["version"]) for key, it in stored.items()}
        assert {key: result for key, result in results.items() if found.get(key) != (result, 1)} == {}

    def _results(self):
        lines = self._log.read_text().split("\n")[:-1] if self._log.exists() else []
        return [line.split(" ", 1) for line in lines]
