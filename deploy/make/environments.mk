# The virtual environments, interpreters and installations that the other targets need.

.PHONY: installed oldest

# The supported versions of Python, the newest first.
PYTHONS := 3.15 3.14 3.13 3.12 3.11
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
# Allow bytecode caching: otherwise each process would recompile all modules.
export PYTHONDONTWRITEBYTECODE =
AGAIN = @$(MAKE) --no-print-directory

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

.PRECIOUS: $(OTHER_PYTHONS)/%/python
$(OTHER_PYTHONS)/%/python:
	@mkdir -p $(@D)
	@if python$* -c 'import venv, ensurepip' 2>/dev/null; then ln -sf "$$(python$* -c 'import sys; print(sys.executable)')" $@; \
	elif command -v micromamba >/dev/null; then \
	  micromamba create --quiet --yes --prefix $(abspath $(@D))/conda --channel conda-forge python=$* && ln -sf conda/bin/python $@; \
	else echo 'make: this needs python$* with its venv, or micromamba' >&2; exit 1; fi

$(UV): | $(READY)
	@$(BIN)/python -m venv build/uv && build/uv/bin/pip install -qq uv
