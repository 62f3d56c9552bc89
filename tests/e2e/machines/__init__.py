import pytest

ON_MACHINES = [
    pytest.mark.needs("root", "ip", "unshare", "debootstrap", "systemd-nspawn", "curl"),
    # The first test builds the images.
    pytest.mark.timeout(1800),
]
