"""The storage of a continuous backup, and its accidents."""

import math
import shutil
from pathlib import Path

from clientctl.tools.backup.errors import StorageError
from clientctl.tools.backup.objects import Entry
from clientctl.tools.backup.storage.directory import PARTIAL, Directory
from tests.full_stack.story import Story


class Volume:
    def __init__(self, path: Path, story: Story) -> None:
        self.path, self.story = path, story
        self.harmed_at = -math.inf
        """When it was last emptied or rolled back."""
        self.full_until = -math.inf

    @property
    def had_accident(self) -> bool:
        return max(self.harmed_at, self.full_until) > -math.inf

    def contents(self) -> dict[Path, bytes]:
        return {it: it.read_bytes() for it in sorted(self.path.glob("*/*")) if it.suffix != PARTIAL}

    def replace(self, contents: dict[Path, bytes]) -> None:
        self.harmed_at = self.story.now
        self.story.tell(f"the backup's storage is left with {len(contents)} objects")
        shutil.rmtree(self.path, ignore_errors=True)
        for path, content in contents.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


class Mount(Directory):
    """One uploader's access to the volume. `may_delete` says which objects its retention may expire."""

    def __init__(self, volume: Volume, may_delete=lambda entry: False) -> None:
        super().__init__(volume.path)
        self._volume, self._may_delete = volume, may_delete

    def check_mounted(self) -> None:
        """The real machine's mounts are no part of a history."""

    def write(self, name, content) -> None:
        if self._volume.story.now < self._volume.full_until:
            raise StorageError("No space left on device")
        super().write(name, content)

    def delete(self, name) -> None:
        if (entry := Entry.parse(name)) and self.exists(name) and not self._may_delete(entry):
            self._volume.story.fail("an uploader deletes what it must keep", name)
        super().delete(name)
