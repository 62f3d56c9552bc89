"""The Python of a release: conda-forge's packages, pinned by hash. This needs py-rattler.

    interpreter.py install DIRECTORY   install it for this machine
    interpreter.py pin                 pin the newest packages

CONDA_CHANNEL_ALIAS names a mirror. `deploy/python.sh` runs this file in any Python from 3.10 on.
"""

import asyncio
import os
import platform
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import rattler
from rattler.exceptions import InstallerError, SolverError

HERE: Final = Path(__file__).parent
VERSION: Final = "3.15"
OPENSSL: Final = "3.5"
"""The long-term series, supported until April 2030. The solver would otherwise pick a short-lived one."""
GLIBC_MINOR: Final = 28
"""That of the oldest glibc 2 on which a release runs; the wheels of its libraries need no less."""
SUBDIRS: Final = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
CHANNEL: Final = "conda-forge"
LEFT_OUT: Final = ("tk", "ncurses", "libedit", "readline", "ld_impl", "libgomp", "_openmp_mutex")
"""Python depends on these, but only for what a server has no use for."""
OF_THE_MACHINE: Final = {
    "ssl/certs": "/etc/ssl/certs",
    "ssl/cert.pem": "/etc/pki/tls/cert.pem",
    "share/zoneinfo": "/usr/share/zoneinfo",
}
"""Links to the CAs of Debian and Ubuntu, to those of Amazon Linux, and to the time zones."""


def install(directory: Path, processor: str, home: Path, downloads: Path) -> None:
    """Install Python into `directory`, to run in `home`. The packages are unpacked in `downloads`."""
    lines = (HERE / f"python-{processor}.txt").read_text().splitlines()
    records = [_record(line, SUBDIRS[processor]) for line in lines if not line.startswith("#")]
    try:
        asyncio.run(
            rattler.install(
                records,
                directory,
                cache_dir=downloads,
                platform=rattler.Subdir(SUBDIRS[processor]),
                alternative_target_prefix=home,
                execute_link_scripts=False,
                show_progress=False,
            )
        )
    except InstallerError as error:
        reason = " ".join(str(error).split())
        sys.exit(f"cannot get Python from {_channel()} ({reason}); set CONDA_CHANNEL_ALIAS to use a mirror")
    shutil.rmtree(directory / "ssl/certs")
    for link, target in OF_THE_MACHINE.items():
        (directory / link).parent.mkdir(exist_ok=True)
        (directory / link).symlink_to(target)


def pin() -> None:
    system = {"__unix": "0", "__linux": "4.18", "__glibc": f"2.{GLIBC_MINOR}"}
    virtual = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(it), rattler.BuildString("0")
        )
        for name, it in system.items()
    ]
    # grpcio's wheel needs libstdcxx.
    wanted = [f"python {VERSION}.* *_cp{VERSION.replace('.', '')}", f"openssl {OPENSSL}.*", "libstdcxx"]
    for processor, subdir in SUBDIRS.items():
        subdirs = [rattler.Subdir(subdir), rattler.Subdir("noarch")]
        try:
            records = asyncio.run(
                rattler.solve([_channel()], wanted, platforms=subdirs, virtual_packages=virtual)
            )
        except SolverError as error:
            reason = " ".join(str(error).split())
            sys.exit(f"cannot pin Python for {processor} ({reason}); use a complete mirror of {CHANNEL}")
        lines = sorted(
            f"{it.file_name} {it.sha256.hex()}\n"
            for it in records
            if it.sha256 and it.subdir == subdir and not it.file_name.startswith(LEFT_OUT)
        )
        heading = f"# Packages of {CHANNEL}, with their SHA-256. `make requirements` writes this file.\n"
        (HERE / f"python-{processor}.txt").write_text("".join((heading, *lines)))


def _channel() -> str:
    return f"{(os.environ.get('CONDA_CHANNEL_ALIAS') or 'https://conda.anaconda.org').rstrip('/')}/{CHANNEL}"


def _record(line: str, subdir: str) -> rattler.RepoDataRecord:
    """The channel's index is not needed, and would take longer to fetch than the packages."""
    file, digest = line.split()
    name, version, build = file.removesuffix(".conda").rsplit("-", 2)
    package = rattler.PackageRecord(
        name, version, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(digest)
    )
    return rattler.RepoDataRecord(package, file, f"{_channel()}/{subdir}/{file}", _channel())


if __name__ == "__main__":
    if sys.argv[1] == "pin":
        pin()
    else:
        # After a failure, other downloads may still be writing there.
        with TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
            install(Path(sys.argv[2]), platform.machine(), Path(sys.argv[2]), Path(scratch))
