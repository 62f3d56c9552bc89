"""Runs on a machine: puts PREFIX0, PREFIX1 and so on, until its standard input ends. Prints each key with
its revision once it is acknowledged, or with the error.

    writer.py PREFIX
"""

import select
import sys
import tomllib
from itertools import count
from pathlib import Path

from clientctl.errors import KeyValueError
from clientctl.sync import Client
from clientctl.tls import Tls

PAUSE_S = 0.3
"""Leaves CPU time to the services under test."""
TIMEOUT_S = 90


def main(prefix):
    settings = tomllib.loads(Path("/etc/raftd/clientctl.toml").read_text())
    tls = Tls(*(settings.get(it, "") for it in ("cacert", "cert", "key")))
    with Client(settings["endpoints"].split(","), timeout=TIMEOUT_S, tls=tls) as client:
        for number in count():
            try:
                print(f"{prefix}{number}", client.put(f"{prefix}{number}", "x").header.revision, flush=True)
            except KeyValueError as error:
                print(f"{prefix}{number}", repr(error), flush=True)
            if select.select([sys.stdin], [], [], PAUSE_S)[0]:
                return


if __name__ == "__main__":
    main(*sys.argv[1:])
