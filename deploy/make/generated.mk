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
GRPCIO_TOOLS := 1.86.1
PROTOC := build/protoc-$(GRPCIO_TOOLS)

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

$(PROTOC)/.ready:
	$(create_venv)
	@$(@D)/bin/python -m pip install -qq --disable-pip-version-check mypy-protobuf grpcio-tools==$(GRPCIO_TOOLS)
	@touch $@

# Pins the hashes of all files of each release, so one list serves every system and processor. `make requirements` keeps the
# libraries' pins as long as setup.cfg allows them; UPGRADE=--upgrade takes the newest versions. Python's pins are always renewed.
PIN = $(UV) pip compile --quiet --universal --generate-hashes --no-annotate --custom-compile-command 'make requirements' $(UPGRADE)
requirements: $(UV)
	@$(PIN) --python-version 3.15 setup.cfg --extra s3 --output-file deploy/requirements.txt
	@printf 'setuptools >= 84\npy-rattler >= 0.30\n' | $(PIN) --python-version 3.10 - --output-file deploy/requirements-build.txt
	@printf 'mypy >= 2.5\nziglang >= 0.17\ntypes-protobuf >= 7.37\ntypes-pyyaml >= 6\n' | \
	  $(PIN) --python-version 3.15 --constraints deploy/requirements.txt - --output-file deploy/requirements-compile.txt
	@$(dir $(UV))python deploy/release/interpreter.py pin
