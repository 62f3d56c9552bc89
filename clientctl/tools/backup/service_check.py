"""Checks /etc/raftd/backup.env before systemd starts the uploader, and prints the backup's URL.

systemd skips the lines of an environment file that it does not understand, and takes a trailing comment for a
part of the value. The backup would then go to another place, or lack its credentials.
"""

import re
import sys
from pathlib import Path

from clientctl.tools.backup.errors import BackupError
from clientctl.tools.backup.storage.directory import Directory
from raftd.shared.encoding.text_files import encoding_of

_ASSIGNMENT = re.compile(r"""([A-Za-z_]\w*)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|)(.*)""", re.ASCII)


def read_url(path: Path) -> str:
    """Return BACKUP_URL. Raises OSError, or BackupError if systemd would misread the file."""
    content = path.read_bytes()
    if (encoding := encoding_of(content)) != "utf-8":
        problem = "begins with a byte-order mark" if encoding == "utf-8-sig" else f"is in {encoding.upper()}"
        raise BackupError(f"{path} {problem}, which systemd cannot read: save it as plain UTF-8")
    url, statement = "", ""
    for number, raw in enumerate(content.splitlines(), 1):
        try:
            line = raw.decode()
            if not statement and (not line.strip() or line.lstrip().startswith(("#", ";"))):
                continue
            statement += line.removesuffix("\\")
            if not line.endswith("\\") and not re.fullmatch(r"""[^=]*=\s*("[^"]*|'[^']*)""", statement):
                (name, value), statement = _parse(statement.strip()), ""
                url = value if name == "BACKUP_URL" else url
        except UnicodeDecodeError:
            raise BackupError(f"{path}, line {number}, is not in UTF-8: save it as that") from None
        except ValueError as error:
            raise BackupError(f"{path}, line {number}, {error}") from None
    if statement:
        raise BackupError(f"{path} ends within a value: close its quote, or remove the last backslash")
    if not url.startswith(("/", "s3://")):
        raise BackupError(f"{path} needs a line BACKUP_URL=/DIRECTORY or BACKUP_URL=s3://BUCKET/PREFIX")
    return url


def _parse(statement: str) -> tuple[str, str]:
    """Return a name and its value. Raises ValueError, whose text does not reveal the value."""
    if re.match(r"export\s", statement):
        raise ValueError("begins with `export`, so systemd skips it: remove that word")
    if not (found := _ASSIGNMENT.fullmatch(statement)):
        raise ValueError("is not NAME=VALUE, so systemd skips it: correct or remove it")
    name, double_quoted, single_quoted, rest = found.groups()
    if re.search(r"(^|\s)#", rest):
        raise ValueError(f"ends with a comment, which systemd adds to {name}: move it to a line of its own")
    return name, (double_quoted or single_quoted or "") + rest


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
