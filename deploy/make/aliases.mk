# Short names for frequent selections of tests.

NEWEST = $(firstword $(PYTHONS))
MACHINES = installs upgrades recoveries
test-slow: ; $(AGAIN) test PART=slow
test-processes: ; $(AGAIN) test WITH=installed PART='clusters stalls programs promises $(if $(ON_DEMAND),image $(MACHINES))'
test-machines: ; $(AGAIN) test WITH=installed PART='$(MACHINES)' WORKERS=2
test-oldest: ; $(AGAIN) test WITH=oldest PART=versions
test-python-%: ; $(AGAIN) test PY=$*
test-pythons: $(PYTHONS:%=test-python-%) test-compiled-newest-python
test-newest-python: test-python-$(NEWEST)
test-compiled: ; $(AGAIN) test PY=$(NEWEST) PART=compiled
test-compiled-newest-python: test-compiled ; $(AGAIN) test PY=$(NEWEST) WITH=installed PART=clusters ARGS=tests/e2e/processes/test_demo.py
newest-python: $(OTHER_PYTHONS)/$(NEWEST)/python
compiled-newest-python: ; $(AGAIN) installed PY=$(NEWEST) INSTALL=--compiled
