"""The steps of `.ci/run` and of `make test-all`, by name. A step is the arguments of one call of make."""

AS_SHIPPED = ("WITH=installed", "EXTRAS=dev,aws")
ON_MACHINES = ("EXTRAS=dev,aws", "WORKERS=2")
"""Each worker runs up to nine machines."""

FIRST = {"lint": ("lint",), "quick": ("test",)}
CI = {
    **FIRST,
    "pages": ("lint-pages",),
    "promises": ("test", "PART=promises", "WITH=installed"),
}
ALL = {
    **CI,
    "slow": ("test", "PART=slow"),
    "seeds": ("test", "PART=seeds", "WORKERS=4", "ARGS=--minutes=15"),
    "compiled": ("test", "PART=compiled", *AS_SHIPPED),
    "clusters": ("test", "PART=clusters", *AS_SHIPPED),
    "stalls": ("test", "PART=stalls", *AS_SHIPPED, "WORKERS=1"),
    "programs": ("test", "PART=programs", *AS_SHIPPED),
    "installs": ("test", "PART=installs", *ON_MACHINES),
    "upgrades": ("test", "PART=upgrades", *ON_MACHINES),
    "recoveries": ("test", "PART=recoveries", *ON_MACHINES),
    "image": ("test", "PART=image"),
}
