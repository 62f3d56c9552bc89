# The commands of this project. `make demo` and `make test` need git, make and Python 3.11 to 3.14 with venv, nothing else.

# The supported versions of Python, the newest first.
PYTHONS := 3.14 3.13 3.12 3.11
VENV ?= .venv
# Where the programs are installed as they ship.
INSTALLED ?= build/compiled
# `PY=3.12` takes that version of Python. Each has a directory here, with the interpreter, an environment and an installation.
OTHER_PYTHONS ?= build/pythons
PY =
ifneq ($(PY),)
INTERPRETER := $(OTHER_PYTHONS)/$(PY)/python
override PYTHON = $$(realpath $(INTERPRETER))
override VENV := $(OTHER_PYTHONS)/$(PY)/venv
override INSTALLED := $(OTHER_PYTHONS)/$(PY)/compiled
unexport PYTHON
endif
# What to install beside the project; `aws` checks the CloudFormation template as well.
EXTRAS ?= dev
BIN := $(VENV)/bin
# Markers of what the environment has: raftd with its dependencies, and on top of that the extras.
RUNNABLE := $(VENV)/.runnable
READY := $(VENV)/.ready-$(EXTRAS)
UV := build/uv/bin/uv
# Generated code needs libraries at least as new as its protoc, so this version sets the lower bounds in setup.cfg.
GRPCIO_TOOLS := 1.62.3
PROTOC := $(OTHER_PYTHONS)/$(lastword $(PYTHONS))/protoc-$(GRPCIO_TOOLS)
PACKAGES := proto raftd proxyd clientctl bench
# Allow bytecode caching: otherwise each process would recompile all modules.
export PYTHONDONTWRITEBYTECODE =

.PHONY: help programs venv demo check test test-all installed oldest test-pods campaign torture service lint docs reference figures missing-figures command-figures wheel release proto requirements clean

help:
	@echo 'Try and install:'
	@echo '  make demo                 run a cluster on this machine, and kill its leader under load'
	@echo '  make programs             install raftd, proxyd, clientctl and raftd-bench into $(BIN)'
	@echo '  make docs                 build the manual as a searchable site, in build/site'
	@echo
	@echo 'Develop:'
	@echo '  make check                before a commit: lint, test, and the tests that the changed paths call for'
	@echo '  make test                 run the tests in process, a sample of each simulation and one real cluster'
	@echo '  make test-all             before a release: all but the searches, in steps; resumes with those that have not passed'
	@echo '  make lint                 run ruff and mypy'
	@echo '  make venv                 install the programs and the development tools into $(VENV)'
	@echo '  make clean                remove $(VENV) and all caches'
	@echo
	@echo 'Search for bugs (all but the first as root):'
	@echo '  make campaign MINUTES=30  new random simulations, exhaustive searches, comparisons with etcd'
	@echo '  make test-pods            the image, the Helm chart and kubeadm on a real Kubernetes (12 minutes)'
	@echo '  make torture MINUTES=30   real clusters on links and disks that fail, and power losses'
	@echo '  make service              how long each kind of call waits under each fault (30 minutes)'
	@echo
	@echo 'Build and regenerate:'
	@echo '  make wheel                a portable wheel and, with a C compiler, a compiled one, in dist'
	@echo '  make release              source archive, wheels, Debian package and chart, in build/release'
	@echo '  make reference            the reference pages, from the code'
	@echo '  make figures              the figures and plots of the benchmarks, beside an etcd (45 minutes)'
	@echo '  make proto                the code for proto/*.proto'
	@echo '  make requirements         the hash-pinned lists for deploy/install.sh'

programs: $(RUNNABLE)

venv: $(READY)

# Creates an empty virtual environment in the target's directory, with the newest supported Python or the one in PYTHON.
# One without venv or pip (separate packages on Debian) is reported.
define create_venv
	@set -e; found=; \
	for candidate in $(or $(PYTHON),$(PYTHONS:%=python%) python3); do \
	  $$candidate -c 'import sys; sys.exit("%d.%d" % sys.version_info[:2] not in sys.argv)' $(PYTHONS) >/dev/null 2>&1 || continue; \
	  $$candidate -c 'import venv, ensurepip' >/dev/null 2>&1 || { without_venv=$$candidate; continue; }; \
	  found=$$candidate; break; \
	done; \
	if [ -z "$$found" ]; then \
	  if [ -n "$$without_venv" ]; then echo "$$without_venv has no venv: sudo apt-get install $$without_venv-venv" >&2; \
	  else echo '$(if $(PYTHON),$(PYTHON) is not,found no) Python $(lastword $(PYTHONS)) to $(firstword $(PYTHONS)): install one with its venv, or name one: make PYTHON=/path/to/python' >&2; fi; \
	  exit 1; \
	fi; \
	echo "Setting up $(@D) with $$($$found --version)"; \
	$$found -m venv --clear $(@D)
endef

# Python compiles the few modules that are used when it first imports them; pip would compile all.
PIP_INSTALL = $(BIN)/python -m pip install -qq --disable-pip-version-check --no-compile
$(RUNNABLE): setup.cfg pyproject.toml | $(INTERPRETER)
	$(create_venv)
	@echo 'Installing raftd and the packages that it runs on'
	@$(PIP_INSTALL) --editable .
	@touch $@

$(READY): $(RUNNABLE)
	@echo 'Adding the development tools to $(VENV) (extras: $(EXTRAS)); this takes a minute'
	@$(PIP_INSTALL) --editable '.[$(EXTRAS)]'
	@touch $@

demo: $(RUNNABLE)
	@$(BIN)/python -m bench demo

SINCE = HEAD
check: $(READY)
	@$(BIN)/python -m tests.tiers check --since $(SINCE)

STEPS =
test-all: $(READY)
	@$(BIN)/python -m tests.tiers all $(STEPS)

# PART names sets of tests (tests/tiers/parts.py). WITH=installed starts the programs of an installation instead of this
# checkout's, and WITH=oldest takes the oldest dependencies.
PART = quick
WITH =
WORKERS = auto
OLDEST = build/oldest
RAFTD_MACHINES_CACHE ?= build/machines
export RAFTD_MACHINES_CACHE
PYTEST_FLAGS = --quiet --dist loadgroup --durations=5
PYTEST = $(BIN)/python -m pytest $(PYTEST_FLAGS)
PYTEST_installed = RAFTD_INSTALLED=$(INSTALLED)/opt/raftd/venv $(PYTEST)
# Only later versions of click have PowerShell completion, and clientctl says so.
PYTEST_oldest = $(OLDEST)/bin/python -m pytest $(PYTEST_FLAGS) -k 'not powershell'
ifeq ($(PART),compiled)
WITH = installed
# The installation comes first on the path, and pytest appends this checkout, for the tests.
PYTEST_installed = PYTHONMALLOC=debug PYTHONPATH=$$(realpath $(INSTALLED)/opt/raftd/venv/lib/python*/site-packages) \
  $(BIN)/pytest $(PYTEST_FLAGS) --import-mode append
endif
test: $(READY) $(WITH) $(if $(filter slow,$(PART)),$(PROTOC)/.ready)
	@echo 'make test: $(if $(filter-out quick,$(PART)),$(PART),in process and with one real cluster; make test-all runs all)'
	@$(PYTEST$(WITH:%=_%)) --numprocesses $(WORKERS) $(PART:%=--part %) $(ARGS)

# Compiles if it can, which takes minutes after each change. INSTALL=--pure leaves that out.
installed: $(RUNNABLE)
	@deploy/install.sh --root $(INSTALLED) --python $(BIN)/python $(INSTALL)

# The extra `dev` would silently raise the versions, so only the tools that the part `versions` needs are added.
OLDEST_TOOLS = pytest pytest-trio pytest-xdist pytest-timeout hypothesis greenlet pytz h2 grpcio-reflection
oldest: $(UV)
	@$(BIN)/python -m venv --clear --without-pip $(OLDEST)
	@VIRTUAL_ENV=$(OLDEST) $(UV) pip install --quiet --resolution lowest-direct --editable .
	@VIRTUAL_ENV=$(OLDEST) $(UV) pip freeze --exclude-editable >$(OLDEST)/bounds.txt
	@VIRTUAL_ENV=$(OLDEST) $(UV) pip install --quiet --constraints $(OLDEST)/bounds.txt $(OLDEST_TOOLS)

# PODS keeps the downloads and the image's layers between runs.
PODS ?= build/pods
test-pods: $(READY)
	@echo 'make test-pods: the image, the Helm chart and kubeadm on a real Kubernetes'
	@tests/kubernetes/pods/node.sh install $(PODS)
	@tests/kubernetes/pods/node.sh build $(PODS) >$(PODS)/build.log
	@PODS=$(PODS) $(BIN)/python -m pytest --quiet --capture=no tests/kubernetes/pods $(ARGS)

.PRECIOUS: $(OTHER_PYTHONS)/%/python
$(OTHER_PYTHONS)/%/python:
	@mkdir -p $(@D)
	@if python$* -c 'import venv, ensurepip' 2>/dev/null; then ln -sf "$$(python$* -c 'import sys; print(sys.executable)')" $@; \
	elif command -v micromamba >/dev/null; then \
	  micromamba create --quiet --yes --prefix $(abspath $(@D))/conda --channel conda-forge python=$* && ln -sf conda/bin/python $@; \
	else echo 'make: this needs python$* with its venv, or micromamba' >&2; exit 1; fi

# Aliases.
NEWEST = $(firstword $(PYTHONS))
MACHINES = installs upgrades recoveries
AGAIN = @$(MAKE) --no-print-directory
test-slow: ; $(AGAIN) test PART=slow
test-processes: ; $(AGAIN) test WITH=installed PART='clusters programs promises $(if $(ON_DEMAND),image $(MACHINES))'
test-machines: ; $(AGAIN) test WITH=installed PART='$(MACHINES)' WORKERS=2
test-oldest: ; $(AGAIN) test WITH=oldest PART=versions
test-python-%: ; $(AGAIN) test PY=$*
test-pythons: $(PYTHONS:%=test-python-%) test-compiled-newest-python
test-newest-python: test-python-$(NEWEST)
test-compiled: ; $(AGAIN) test PY=$(NEWEST) PART=compiled
test-compiled-newest-python: test-compiled ; $(AGAIN) test PY=$(NEWEST) WITH=installed PART=clusters ARGS=tests/processes/test_demo.py
newest-python: $(OTHER_PYTHONS)/$(NEWEST)/python
compiled-newest-python: ; $(AGAIN) installed PY=$(NEWEST) INSTALL=--compiled

MINUTES ?= 10
campaign: $(READY)
	@echo 'make campaign: random simulations, examples and comparisons with etcd, each for MINUTES=$(MINUTES)'
	@$(PYTEST) --numprocesses auto --minutes $(MINUTES) --part campaign $(ARGS)

STATES ?= 10000
torture: $(READY) installed
	@echo 'make torture: real clusters under faults for MINUTES=$(MINUTES), STATES=$(STATES) power losses of the store, and power cuts on ext4 and XFS'
	@RAFTD_INSTALLED=$(INSTALLED)/opt/raftd/venv $(BIN)/python -m tests.torture --minutes $(MINUTES) $(ARGS)
	@$(BIN)/python -m tests.torture.crashes --states $(STATES)
	@RAFTD_NO_SKIPS=1 $(PYTEST) tests/torture/test_power_cuts.py

service: $(READY) build/etcdload installed
	@echo 'make service: each kind of call under each fault, beside a saturating load'
	@RAFTD_INSTALLED=$(INSTALLED)/opt/raftd/venv $(BIN)/python -m tests.torture --service --load build/etcdload $(ARGS)
	@echo 'make service: a sample of that behind NGINX'
	@RAFTD_INSTALLED=$(INSTALLED)/opt/raftd/venv $(BIN)/python -m tests.torture --service --nginx \
	  --faults kill:leader partition:follower --folder build/torture/nginx

lint: $(READY)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy

# The site has an environment of its own, without the project.
DOCS_VENV ?= build/docs
SITE ?= build/site
docs: $(DOCS_VENV)/.ready
	@NO_MKDOCS_2_WARNING=1 $(DOCS_VENV)/bin/mkdocs build --strict --site-dir $(SITE)
	@echo 'make docs: to read it, run python3 -m http.server --bind 127.0.0.1 --directory $(SITE)'

$(DOCS_VENV)/.ready: docs/theme/requirements.txt
	$(create_venv)
	@$(@D)/bin/python -m pip install -qq --disable-pip-version-check --no-compile --requirement $<
	@touch $@

reference: $(READY)
	@$(BIN)/python -m tests.manual.reference

build/etcdload: $(wildcard bench/etcdload/*.go)
	@test -d /usr/share/gocode/src/go.etcd.io/etcd/clientv3 || \
	  { echo 'make: this needs: sudo apt-get install golang-go golang-etcd-server-dev' >&2; exit 1; }
	@GO111MODULE=off GOPATH=/usr/share/gocode GOFLAGS= go build -o $@ ./bench/etcdload

# Compares with the newest etcd on the PATH, and rewrites the figures in the README and the manual. If a comparison fails,
# the others are still used, and `make missing-figures` repeats only that one.
ROUNDS ?= 3
COMPARISONS = production million plaintext equal-timeouts regions zones
COMPILED_BIN = $(INSTALLED)/opt/raftd/venv/bin
COMPARE = bench compare --quick --peer-load build/etcdload --peer-load-only --warmup 0.3
# A flush comes after ten seconds at the latest, so each run of the main set includes one.
PRODUCTION = --production --sync-delay 2 --seconds 10
IN_README = --task 'put, 64 clients' --task 'linearizable get, 64 clients' --task 'put, 200 per second'
MAIN_ROWS = $(IN_README) --task 'put, 1 client' --task 'free lock' --task 'list of ten keys, 64' --task '20 kB' --task '100 kB'
PLAINTEXT_ROWS = --task 'put, 1' --task 'put, 64' --task 'put, 256' --task 'get, 1 client' \
  --task 'linearizable get, 256' --task '100 keys' --task 'contended lock' --task 'a watch'
DISTANT = --rounds $(ROUNDS) --seconds 1 --task '1 client' --task 'put, 64 clients'
COMPARE_production = $(COMPILED_BIN)/$(COMPARE) $(PRODUCTION) --rounds $(ROUNDS) $(MAIN_ROWS)
COMPARE_million = $(COMPILED_BIN)/$(COMPARE) $(PRODUCTION) --rounds $(ROUNDS) --random-keys 1000000 --write-iops 3000 \
  --task '200 per second' --task '64 clients'
COMPARE_plaintext = $(COMPILED_BIN)/$(COMPARE) --rounds $(ROUNDS) --seconds 1 --trials 5 $(PLAINTEXT_ROWS)
COMPARE_equal-timeouts = $(COMPILED_BIN)/$(COMPARE) --rounds 1 --seconds 1 --trials 5 --task 'put, 1 client' \
  --peer-flags '--election-timeout=300 --heartbeat-interval=50'
COMPARE_regions = $(COMPILED_BIN)/$(COMPARE) $(DISTANT) --round-trip 40 --trials 3
COMPARE_zones = $(COMPILED_BIN)/$(COMPARE) $(DISTANT) --round-trip 2 --trials 0

figures:
	@rm -rf build/figures
	@$(MAKE) --no-print-directory missing-figures

missing-figures: $(READY) build/etcdload
	@$(BIN)/python -c 'from bench.clusters import etcd; print("make figures: beside etcd", etcd.version(etcd.find()))'
	@$(PIP_INSTALL) 'matplotlib >= 3.8'
	$(AGAIN) installed
	@$(COMPILED_BIN)/raftd --version | grep -qF '(compiled)' || \
	  { echo 'make figures: raftd is not compiled; this needs a C compiler, and no INSTALL=--pure' >&2; exit 1; }
	-@$(MAKE) --no-print-directory --jobs 1 --keep-going $(COMPARISONS:%=build/figures/%.json)
	-@$(BIN)/python -m tests.manual.command_times $(COMPILED_BIN)/clientctl
	@$(BIN)/python -m tests.manual.figures build/figures

# Only the times of whole commands, beside the etcdctl on the PATH, without compiling.
command-figures: $(READY)
	@$(BIN)/python -m tests.manual.command_times $(BIN)/clientctl

# A comparison that fails still writes its partial results.
build/figures/%.json:
	@mkdir -p $(@D)
	@$(COMPARE_$*) --json $@.part
	@mv $@.part $@

# Compiling takes minutes, so the wheels are rebuilt only if something has changed.
wheel: dist/.ready
	@ls dist/*.whl
BUILD = deploy/install.sh --build dist --python $(BIN)/python
dist/.ready: $(READY) setup.py $(wildcard deploy/requirements*.txt) $(shell find $(PACKAGES) -name '*.py')
	@rm -rf dist
	@$(BUILD)
	@$(BUILD) --compiled || echo 'make wheel: the wheel is not compiled' >&2
	@touch $@

# Builds the last commit, so that no ignored file gets into the release, with that commit's time on all files.
release:
	@git ls-files --error-unmatch Makefile >/dev/null 2>&1 || \
	  { echo 'make release: this is no git checkout; run deploy/make-release.sh build/release' >&2; exit 1; }
	@test -z "$$(git status --porcelain)" || \
	  { echo 'make release: the checkout has changes; commit them, or run git stash --include-untracked' >&2; exit 1; }
	@set -e; tree=$$(mktemp -d); trap 'rm -rf "$$tree"' EXIT; \
	git archive HEAD | tar --extract --directory "$$tree"; \
	rm -rf build/release; \
	SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) "$$tree/deploy/make-release.sh" build/release
	@cat build/release/SHA256SUMS

# Runs protoc, and patches its Python output to use our package and descriptor pool (raftd/shared/pb/message_classes.py).
# Only users need grpcio's stubs, so those go into proto.
GENERATED ?= raftd/shared/pb
STUBS ?= proto
WITH_STUBS := auth election health keys lock rpc table usage
proto: $(PROTOC)/.ready
	@set -e; made=$$(mktemp -d); trap 'rm -r "$$made"' EXIT; \
	$(PROTOC)/bin/python -m grpc_tools.protoc -I. --plugin=protoc-gen-mypy=$(PROTOC)/bin/protoc-gen-mypy \
	  --python_out="$$made" --mypy_out=quiet:"$$made" proto/*.proto; \
	sed -i -e 's/^from proto import/from raftd.shared.pb import/' -e "s/'proto\.\(.*_pb2\)'/'raftd.shared.pb.\1'/" \
	  -e 's/^from google.protobuf import descriptor_pool.*/from raftd.shared.pb import message_classes as _message_classes/' \
	  -e 's/_descriptor_pool.Default()/_message_classes.POOL/' \
	  -e 's/_builder.BuildTopDescriptorsAndMessages/_message_classes.define/' "$$made"/proto/*; \
	mv "$$made"/proto/* $(GENERATED); \
	$(PROTOC)/bin/python -m grpc_tools.protoc -I. --plugin=protoc-gen-mypy_grpc=$(PROTOC)/bin/protoc-gen-mypy_grpc \
	  --grpc_python_out="$$made" --mypy_grpc_out=quiet:"$$made" $(WITH_STUBS:%=proto/%.proto); \
	mv "$$made"/proto/* $(STUBS)

# That protoc has no wheels for the newer versions of Python. It is installed without its dependencies, because it runs
# without them, and the plugin for the type stubs needs a newer protobuf.
$(PROTOC)/.ready: | $(dir $(PROTOC))python
	@$$(realpath $|) -m venv --clear $(@D)
	@$(@D)/bin/python -m pip install -qq --disable-pip-version-check mypy-protobuf==5.1.0
	@$(@D)/bin/python -m pip install -qq --disable-pip-version-check --no-deps grpcio-tools==$(GRPCIO_TOOLS)
	@touch $@

# Pins the hashes of all files of each release, so one list serves every Python version and architecture. `make
# requirements` keeps existing pins as long as setup.cfg allows them; UPGRADE=--upgrade takes the newest versions.
PIN = $(UV) pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-annotate \
  --custom-compile-command 'make requirements' $(UPGRADE)
requirements: $(UV)
	@$(PIN) setup.cfg --extra s3 --output-file deploy/requirements.txt
	@echo 'setuptools >= 77' | $(PIN) - --output-file deploy/requirements-build.txt
	@printf 'mypy >= 2.4\ntypes-protobuf >= 7.35.1.20260906\ntypes-pyyaml >= 6\n' | \
	  $(PIN) --constraints deploy/requirements.txt - --output-file deploy/requirements-compile.txt

$(UV): | $(READY)
	@$(BIN)/python -m venv build/uv && build/uv/bin/pip install -qq uv

clean:
	rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist *.egg-info
