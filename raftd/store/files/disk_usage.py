"""The disk usage of a member's tables, and the space left for them."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Space:
    used_bytes: int
    """Pages of `data.mdb` that hold data. Decreases when data is deleted."""
    size_bytes: int
    """Pages of `data.mdb` that have ever been used. The file does not shrink."""
    free_bytes: int
    """Free space on the file system."""
    disk_bytes: int = 1 << 62
    """The size of the file system."""

    @property
    def available_bytes(self) -> int:
        """The space available for new data: the free disk space plus the free pages within the file."""
        return self.free_bytes + self.size_bytes - self.used_bytes
