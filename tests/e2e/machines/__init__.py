import pytest

ON_MACHINES = [
    pytest.mark.needs("root", "ip", "unshare", "debootstrap", "systemd-nspawn"),
    # The first test builds the images.
    pytest.mark.timeout(1800),
]
WITH_PACKAGE = [*ON_MACHINES, pytest.mark.needs("dh")]
"""The package is built on the host, which must have the machines' release of Debian."""
