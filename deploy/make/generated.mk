# The site, and the files that are generated and then committed.

.PHONY: docs reference proto requirements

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
	@$(BIN)/python -m docs.generators.reference

# Generated code needs libraries at least as new as its protoc, so this version sets the lower bounds in setup.cfg.
GRPCIO_TOOLS := 1.62.3
PROTOC := $(OTHER_PYTHONS)/$(lastword $(PYTHONS))/protoc-$(GRPCIO_TOOLS)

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
	sed -i 's/^from raftd.* as \(proto_dot_.*\)/&\n\1.DESCRIPTOR  # loads the dependency, even if imports are lazy/' "$$made"/proto/*.py; \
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
