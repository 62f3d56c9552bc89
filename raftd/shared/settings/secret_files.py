"""Files that hold secrets: keys and passwords."""

import os
import stat


def mode_if_exposed(file: int) -> str:
    """Return the mode of an open file, such as "0644", if others than its owner have access; else "".

    root may lend a file to a group, as systemd's LoadCredential does and PostgreSQL allows. Where files
    cannot be changed, as in a secret of Kubernetes, whoever has put it there decides.
    """
    status = os.fstat(file)
    mode = stat.S_IMODE(status.st_mode)
    is_open = mode & (0o037 if status.st_uid == 0 else 0o077)
    return f"{mode:04o}" if is_open and not os.fstatvfs(file).f_flag & os.ST_RDONLY else ""
