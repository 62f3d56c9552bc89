"""The steps of `.ci/run` and of `make test-all`, by name. A step is the arguments of one call of make."""

OLDEST, NEWEST = "PY=3.11", "PY=3.15"
PROMISES = ("test", "PART=promises", "WITH=installed", "INSTALL=--compiled")
AS_SHIPPED = (NEWEST, "WITH=installed", "EXTRAS=dev,aws")
ON_MACHINES = (NEWEST, "EXTRAS=dev,aws", "WORKERS=2")
"""Each worker runs up to nine machines."""

FIRST = {"lint": ("lint",), "quick": ("test",)}
CI = {
    **FIRST,
    "pages": ("lint-pages",),
    "3.11": ("test", "PART=versions", OLDEST),
    "promises": PROMISES,
}
ALL = {
    "lint": ("lint", "lint-pages"),
    "quick": ("test", OLDEST),
    "promises": (*PROMISES, OLDEST),
    "slow": ("test", "PART=slow"),
    "seeds": ("test", "PART=seeds", "WORKERS=4", "ARGS=--minutes=15"),
    "oldest": ("test", "PART=versions", "WITH=oldest", OLDEST),
    "3.12": ("test", "PART=versions", "PY=3.12"),
    "3.13": ("test", "PART=versions", "PY=3.13"),
    "3.14": ("test", "PART=versions", "PY=3.14"),
    "compiled": ("test", "PART=compiled", *AS_SHIPPED),
    "clusters": ("test", "PART=clusters", *AS_SHIPPED),
    "stalls": ("test", "PART=stalls", *AS_SHIPPED, "WORKERS=1"),
    "programs": ("test", "PART=programs", *AS_SHIPPED),
    "installs": ("test", "PART=installs", *ON_MACHINES),
    "upgrades": ("test", "PART=upgrades", *ON_MACHINES),
    "recoveries": ("test", "PART=recoveries", *ON_MACHINES),
    "image": ("test", "PART=image"),
}
"""CI runs on the newest Python, so these repeat its tests on the oldest."""
