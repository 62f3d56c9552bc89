"""How much space the tables of a member take, and how much is left to them."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Space:
    used_bytes: int
    """Pages of `data.mdb` that hold data; it falls when data are deleted."""
    size_bytes: int
    """Pages of `data.mdb` that were ever used. The file does not shrink."""
    free_bytes: int
    """Free on the file system."""
    disk_bytes: int = 1 << 62
    """The size of the file system."""

    @property
    def available_bytes(self) -> int:
        """What new data can take: the free disk, and the pages that deleted data have left."""
        return self.free_bytes + self.size_bytes - self.used_bytes
