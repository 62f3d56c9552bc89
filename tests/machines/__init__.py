import pytest

ON_MACHINES = [
    pytest.mark.needs("root", "ip", "unshare", "debootstrap", "systemd-nspawn"),
    # One worker builds the images, within the time limit of its first test.
    pytest.mark.xdist_group("machines"),
    pytest.mark.timeout(1800),
]
