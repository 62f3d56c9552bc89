# How `make test` selects and runs tests, and the searches for bugs.

.PHONY: test-pods campaign mutants torture service

# PART names sets of tests (tests/harness/tiers/parts.py). WITH=installed starts the programs of an installation instead of this
# checkout's.
PART = quick
WITH =
WORKERS = auto
RAFTD_MACHINES_CACHE ?= build/machines
export RAFTD_MACHINES_CACHE
PYTEST_FLAGS = --quiet --dist loadgroup --durations=5
PYTEST = $(BIN)/python -m pytest $(PYTEST_FLAGS)
PYTEST_installed = RAFTD_INSTALLED=$(INSTALLED)/opt/raftd/venv $(PYTEST)
ifeq ($(PART),compiled)
WITH = installed
# The installation comes first on the path, and pytest appends this checkout, for the tests.
PYTEST_installed = PYTHONMALLOC=debug PYTHONPATH=$$(realpath $(INSTALLED)/opt/raftd/venv/lib/python*/site-packages) \
  $(BIN)/pytest $(PYTEST_FLAGS) --import-mode append
endif

MINUTES ?= 10
campaign: $(READY)
	@echo 'make campaign: random simulations, examples and comparisons with etcd, each for MINUTES=$(MINUTES)'
	@$(PYTEST) --numprocesses auto --minutes $(MINUTES) --part campaign $(ARGS)

# PATHS names files or folders; without it, the lines that have changed since the commit SINCE.
mutants: $(READY)
	@$(BIN)/python -m tests.harness.mutation $(or $(PATHS),--since $(SINCE)) $(ARGS)

STATES ?= 10000
torture: $(READY) installed
	@echo 'make torture: real clusters under faults for MINUTES=$(MINUTES), STATES=$(STATES) power losses of the store, and power cuts on ext4 and XFS'
	@RAFTD_INSTALLED=$(INSTALLED)/opt/raftd/venv $(BIN)/python -m tests.e2e.torture --minutes $(MINUTES) $(ARGS)
	@$(BIN)/python -m tests.e2e.torture.crashes --states $(STATES)
	@RAFTD_NO_SKIPS=1 $(PYTEST) tests/e2e/torture/test_power_cuts.py

service: $(READY) build/etcdload installed
	@echo 'make service: each kind of call under each fault, beside a saturating load'
	@RAFTD_INSTALLED=$(INSTALLED)/opt/raftd/venv $(BIN)/python -m tests.e2e.torture --service --load build/etcdload $(ARGS)
	@echo 'make service: a sample of that behind NGINX'
	@RAFTD_INSTALLED=$(INSTALLED)/opt/raftd/venv $(BIN)/python -m tests.e2e.torture --service --nginx \
	  --faults kill:leader partition:follower --folder build/torture/nginx

# PODS keeps the downloads and the image's layers between runs.
PODS ?= build/pods
test-pods: $(READY)
	@echo 'make test-pods: the image, the Helm chart and kubeadm on a real Kubernetes'
	@tests/e2e/kubernetes/pods/node.sh install $(PODS)
	@tests/e2e/kubernetes/pods/node.sh build $(PODS) >$(PODS)/build.log
	@PODS=$(PODS) $(BIN)/python -m pytest --quiet --capture=no tests/e2e/kubernetes/pods $(ARGS)
