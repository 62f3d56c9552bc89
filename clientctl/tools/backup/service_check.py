"""Checks /etc/raftd/backup.env before systemd starts the uploader, and prints the backup's URL.

systemd skips the lines of an environment file that it does not understand, and treats a trailing comment as
part of the value. The backup would then go to the wrong place, or be missing its credentials.
"""

import codecs
import sys
from pathlib import Path

from clientctl.tools.backup.errors import BackupError
from clientctl.tools.backup.storage.directory import Directory
from clientctl.tools.machines.raftd_python.settings_files import environment_of
from raftd.shared.encoding.text_files import NOT_UTF_8, decode_text


def read_url(path: Path) -> str:
    """Return BACKUP_URL. Raises OSError, or BackupError if systemd would misread the file."""
    if (content := path.read_bytes()).startswith(codecs.BOM_UTF8):
        raise BackupError(
            f"{path} begins with a byte-order mark, which systemd cannot read: save it without one"
        )
    try:
        url = environment_of(decode_text(content)).get("BACKUP_URL", "")
    except UnicodeError:
        raise BackupError(f"{path} {NOT_UTF_8}") from None
    except ValueError as error:
        raise BackupError(f"{path}, {error}") from None
    if not url.startswith(("/", "s3://")):
        raise BackupError(f"{path} needs a line BACKUP_URL=/DIRECTORY or BACKUP_URL=s3://BUCKET/PREFIX")
    return url


def main(path: str) -> int:
    try:
        url = read_url(Path(path))
        if url.startswith("/"):
            Directory(Path(url)).check_mounted()
    except (BackupError, OSError) as error:
        print(f"raftd-backup: {error}", file=sys.stderr)
        return 2
    print(url)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
