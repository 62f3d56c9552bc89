"""The store's errors. The fatal ones have a one-line message for the operator."""


class NeedsWorker(Exception):
    """An attempt on the event loop was given up because it would block the loop. It has changed nothing."""


class OverBudget(NeedsWorker):
    """The attempt touches too many rows."""


class StoreRefused(Exception):
    """The directory cannot be used as requested: wrong owner, wrong member, newer format. `text` is one
    line."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class Removed(StoreRefused):
    """The cluster has removed this directory's member."""


class SplitOff(StoreRefused):
    """This member has served apart from the rest of its cluster."""

    def __init__(self) -> None:
        super().__init__(
            "this member has served apart from the rest of its cluster, for example after its disk was "
            "rolled back to an older copy. It may have writes that the others are missing, so nothing has "
            'been deleted: run `clientctl deliver --replace NAME`, or see "has served apart" in the runbook'
        )


class Damaged(StoreRefused):
    """The data is corrupt or incomplete, so this member may have forgotten a vote or an acknowledged
    entry."""


class CorruptRecord(Damaged):
    """A record differs from what was written. It is neither served nor removed.

    `index` is the log index, the key of a record in another table, or empty for the table as a whole.
    """

    def __init__(self, table: str, index: int | str, what: str) -> None:
        location = f"table {table}, record {index}" if index != "" else f"table {table}"
        super().__init__(f"corrupt data: {location}: {what}")
        self.table = table
        self.index = index
        self.what = what


class DiskFull(Exception):
    """A write found no space or no inode. What was synced before is intact, so the member may start again."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class Fenced(Exception):
    """After a storage error, this member must not use its disk until the next reboot."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class DirectoryReplaced(Exception):
    """The data directory's path now leads to another directory. After a restart, the node uses that
    directory."""
