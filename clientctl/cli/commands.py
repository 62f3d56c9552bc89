"""The commands of `clientctl`. The help lists them from this table, without importing their modules.

A summary is the first sentence of that command's own help, and its function's docstring is the rest.
"""

from typing import Final, NamedTuple


class Entry(NamedTuple):
    module: str
    """The module of `clientctl.cli` that adds the command."""
    summary: str


SUBJECTS: Final = {
    "Keys": {
        "get": Entry("keys.kv", "Show KEY, or a range of keys."),
        "put": Entry("keys.kv", "Set KEY to VALUE, or to the bytes on standard input."),
        "del": Entry("keys.kv", "Delete KEY, or a range of keys, and show how many were deleted."),
        "ls": Entry("keys.ls", "List the keys and folders directly under PREFIX."),
        "edit": Entry("keys.edit", "Change the value of KEY in an editor."),
        "txn": Entry("keys.txn", "Run operations atomically, depending on conditions."),
        "watch": Entry("keys.watch", "Show changes to KEY, or to a range of keys."),
        "history": Entry("keys.history", "Show the changes to KEY, or to a range of keys, newest first."),
        "undelete": Entry("keys.undelete", "Restore a deleted KEY, or the deleted keys of a range."),
        "export": Entry(
            "keys.bulk.export", "Write the keys that start with PREFIX as JSON Lines, for `import`."
        ),
        "import": Entry("keys.bulk.importing", "Write the keys in FILE to the cluster; - is standard input."),
    },
    "Leases, locks and queues": {
        "lease": Entry("locks.lease", "Manage leases, which delete their keys when they expire."),
        "lock": Entry("locks.lock", "Hold the lock NAME until interrupted, or while a command runs."),
        "elect": Entry("locks.lock", "Campaign in the election NAME, or show its leader."),
        "locks": Entry("locks.listing", "Show the locks, elections and semaphores, and who holds them."),
        "queue": Entry("queue", "Inspect a job queue of the Python library, and retry or remove its jobs."),
    },
    "Diagnosis": {
        "doctor": Entry("diagnosis.doctor", "Check the cluster, and print each problem with its remedy."),
        "endpoint": Entry("diagnosis.endpoint", "Inspect servers."),
        "top": Entry(
            "diagnosis.usage",
            "Show the clients and key prefixes with the most calls, bytes, watches, connections and "
            "rejected requests.",
        ),
        "du": Entry(
            "diagnosis.usage",
            "Show keys, live bytes and history bytes by key prefix (the FOLDER column), largest first.",
        ),
        "check": Entry("diagnosis.check", "Check a cluster's performance and memory use."),
    },
    "Maintenance": {
        "member": Entry("maintenance.member", "Show, add, remove or replace members of the cluster."),
        "move-leader": Entry("maintenance.move_leader", "Transfer leadership to another member."),
        "alarm": Entry("maintenance.alarm", "List or clear alarms, such as NOSPACE."),
        "compaction": Entry("maintenance.compaction", "Compact the history before REVISION."),
        "defrag": Entry(
            "maintenance.defrag", "Release the disk space that deleted data left in the servers' databases."
        ),
        "downgrade": Entry("maintenance.downgrade", "Prepare an etcd cluster for a downgrade."),
    },
    "Backup": {
        "backup": Entry(
            "backup.backup", "Back up continuously to a directory or s3://BUCKET/PREFIX, and restore."
        ),
        "snapshot": Entry("backup.snapshot", "Save, inspect and restore snapshots of the database."),
        "make-mirror": Entry(
            "backup.mirror",
            "Copy all keys to the cluster DESTINATION, and then replicate every change, until interrupted.",
        ),
    },
    "Machines": {
        "setup": Entry(
            "machines.setup", "Describe a cluster to install, and write its certificates and configuration."
        ),
        "deliver": Entry(
            "machines.deliver",
            "Install, change or upgrade the cluster described in DIR/cluster.toml, over SSH.",
        ),
        "restore": Entry(
            "machines.restore",
            "Roll the cluster described in DIR/cluster.toml back to its backup, or to the snapshot in FILE.",
        ),
        "teardown": Entry(
            "machines.teardown",
            "Stop the cluster described in DIR/cluster.toml, and uninstall it from its machines.",
        ),
    },
    "Security": {
        "certs": Entry("security.certs", "Issue, renew and revoke the certificates of a cluster."),
        "auth": Entry("security.enable", "Enable or disable authentication."),
        "user": Entry("security.user", "Show, add, change or delete users."),
        "role": Entry("security.role", "Show, add, change or delete roles."),
    },
    "This program": {
        "help": Entry("program.help", "Show help for a command, or for the program."),
        "version": Entry("program.version", "Show the versions of clientctl and of its etcd API."),
        "completion": Entry("program.completion", "Print a completion script for SHELL."),
        "etcdctl": Entry("program.help", "Run a command with etcdctl's exit statuses and messages."),
    },
}
"""In the order of the help."""
COMMANDS: Final = {name: entry for entries in SUBJECTS.values() for name, entry in entries.items()} | {
    "migrate": Entry("program.help", "Explain how to migrate data from etcd's v2 API.")
}
"""All commands. The help omits `migrate`, which only scripts for etcdctl call."""
