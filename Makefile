# The commands of this project. `make demo` and `make test` need git, make and Python with venv, nothing else.
# Without python3.15, they fetch one (deploy/python.sh).

.PHONY: help demo programs venv test check test-all lint lint-pages clean

help:
	@echo 'Try and install:'
	@echo '  make demo                 run a cluster on this machine, and kill its leader under load'
	@echo '  make programs             install raftd, proxyd, clientctl and raftd-bench into $(BIN)'
	@echo '  make docs                 build the manual as a searchable site, in build/site'
	@echo
	@echo 'Develop:'
	@echo '  make check                before a commit: lint, test, and any further tests that the changed files need'
	@echo '  make test                 run the tests in process, a sample of each simulation and one real cluster'
	@echo '  make test-all             before a release: everything except the searches, in steps; skips steps that have passed'
	@echo '  make lint                 run ruff and mypy'
	@echo '  make lint-pages           run Biome, which comes from micromamba, on the scripts of the web pages'
	@echo '  make venv                 install the programs and the development tools into $(VENV)'
	@echo '  make clean                remove $(VENV) and all caches'
	@echo
	@echo 'Search for bugs (all but the first two as root):'
	@echo '  make campaign MINUTES=30  new random simulations, exhaustive searches, comparisons with etcd'
	@echo '  make mutants SINCE=main   mutation testing of the changed lines, or of PATHS=raftd/core'
	@echo '  make test-pods            the image, the Helm chart and kubeadm on a real Kubernetes (12 minutes)'
	@echo '  make torture MINUTES=30   real clusters with failing links, failing disks and power losses'
	@echo '  make service              how long each kind of call waits under each fault (30 minutes)'
	@echo
	@echo 'Build and regenerate:'
	@echo '  make installed            the programs as they ship, compiled, in $(INSTALLED)'
	@echo '  make release              source archive, wheel, chart, and archives and Debian packages, in build/release'
	@echo '  make reference            the reference pages, from the code'
	@echo '  make figures              the benchmark figures and plots, compared with etcd (an hour)'
	@echo '  make steady-figures       only the throughput and latency in the README (ten minutes)'
	@echo '  make proto                the code for proto/*.proto'
	@echo '  make requirements         the hash-pinned Python and libraries of a release'

include $(patsubst %,deploy/make/%.mk,environments tests generated figures release)

demo: $(RUNNABLE)
	@$(BIN)/python -m bench demo

programs: $(RUNNABLE)

venv: $(READY)

test: $(READY) $(WITH) $(if $(filter slow,$(PART)),$(PROTOC)/.ready)
	@echo 'make test: $(if $(filter-out quick,$(PART)),$(PART),in process and with one real cluster; make test-all runs all)'
	@$(PYTEST$(WITH:%=_%)) --numprocesses $(WORKERS) $(PART:%=--part %) $(ARGS)

SINCE = HEAD
check: $(READY)
	@$(BIN)/python -m tests.harness.tiers check --since $(SINCE)

STEPS =
test-all: $(READY)
	@$(BIN)/python -m tests.harness.tiers all $(STEPS)

lint: $(READY)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy

BIOME ?= build/biome/bin/biome
lint-pages: $(RUNNABLE) | $(BIOME)
	@$(BIN)/python -m tests.harness.page_scripts $(BIOME)

build/biome/bin/biome:
	@micromamba create --quiet --yes --prefix $(abspath build/biome) --channel conda-forge biome=2.4

clean:
	rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist *.egg-info
