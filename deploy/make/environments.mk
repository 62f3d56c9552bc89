# The virtual environments, interpreters and installations that the other targets need.

.PHONY: installed

VENV ?= .venv
# Where the programs are installed as they ship.
INSTALLED ?= build/compiled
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

# Creates an empty virtual environment in the target's directory.
define create_venv
	@set -e; python=$(or $(PYTHON),$$(deploy/python.sh)); \
	echo "Setting up $(@D) with $$($$python --version)"; \
	$$python -m venv --clear $(@D)
endef

# Python compiles the few modules that are used when it first imports them; pip would compile all.
PIP_INSTALL = $(BIN)/python -m pip install -qq --disable-pip-version-check --no-compile
$(RUNNABLE): setup.cfg pyproject.toml
	$(create_venv)
	@echo 'Installing raftd and the packages that it runs on'
	@$(PIP_INSTALL) --editable .
	@touch $@

$(READY): $(RUNNABLE)
	@echo 'Adding the development tools to $(VENV) (extras: $(EXTRAS)); this takes a minute'
	@$(PIP_INSTALL) --editable '.[$(EXTRAS)]'
	@touch $@

# Compiling takes minutes after each change. INSTALL=--pure leaves that out.
installed:
	@deploy/install.sh --root $(INSTALLED) $(INSTALL)

$(UV): | $(READY)
	@$(BIN)/python -m venv build/uv && build/uv/bin/pip install -qq uv py-rattler
