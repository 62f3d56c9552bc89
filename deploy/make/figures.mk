# The comparisons with etcd that the README and the manual show.

.PHONY: figures missing-figures

build/etcdload: $(wildcard bench/etcdload/*.go)
	@test -d /usr/share/gocode/src/go.etcd.io/etcd/clientv3 || \
	  { echo 'make: this needs: sudo apt-get install golang-go golang-etcd-server-dev' >&2; exit 1; }
	@GO111MODULE=off GOPATH=/usr/share/gocode GOFLAGS= go build -o $@ ./bench/etcdload

# Compares with the newest etcd on the PATH, and rewrites the figures in the README and the manual. If a measurement fails,
# the others are still used, and `make missing-figures` repeats only that one.
ROUNDS ?= 3
COMPARISONS = production million plaintext plain equal-timeouts regions zones
COMPILED_BIN = $(INSTALLED)/opt/raftd/venv/bin
# A generator and the servers that it starts import the installation's packages, and only `docs` and `tests` from this checkout.
ON_INSTALLATION = PYTHONSAFEPATH=1 PYTHONPATH="$$(realpath $(INSTALLED)/opt/raftd/venv/lib/python*/site-packages):$(CURDIR)"
GENERATORS = command_times large_store long_steps nginx_hop queues
ARGUMENT_command_times = $(COMPILED_BIN)/clientctl
ARGUMENT_large_store = $(COMPILED_BIN)
ARGUMENT_nginx_hop = $(COMPILED_BIN)/raftd-bench
COMPARE = raftd-bench compare --quick --peer-load build/etcdload --peer-load-only --warmup 0.3
# A flush comes after ten seconds at the latest, so each run of the main set includes one.
PRODUCTION = --production --sync-delay 2 --seconds 10
IN_README = --task 'put, 64 clients' --task 'put, 200 per second'
MAIN_ROWS = $(IN_README) --task 'put, 1 client' --task 'free lock' --task 'list of ten keys, 64' --task '20 kB' --task '100 kB' \
  --task 'linearizable get, 64 clients'
PLAINTEXT_ROWS = --task 'put, 1' --task 'put, 64' --task 'put, 256' --task 'get, 1 client' \
  --task 'linearizable get, 256' --task '100 keys' --task 'contended lock' --task 'a watch'
DISTANT = --rounds $(ROUNDS) --seconds 1 --task '1 client' --task 'put, 64 clients'
COMPARE_production = $(COMPILED_BIN)/$(COMPARE) $(PRODUCTION) --rounds $(ROUNDS) $(MAIN_ROWS)
COMPARE_million = $(COMPILED_BIN)/$(COMPARE) $(PRODUCTION) --rounds $(ROUNDS) --random-keys 1000000 --write-iops 3000 \
  --task '200 per second' --task '64 clients'
COMPARE_plaintext = $(COMPILED_BIN)/$(COMPARE) --rounds $(ROUNDS) --seconds 1 --trials 5 $(PLAINTEXT_ROWS)
COMPARE_plain = $(BIN)/$(COMPARE) --rounds $(ROUNDS) --seconds 1 --trials 0 --task 'put, 64' --task 'linearizable get, 256'
COMPARE_equal-timeouts = $(COMPILED_BIN)/$(COMPARE) --rounds 1 --seconds 1 --trials 5 --task 'put, 1 client' \
  --peer-flags '--election-timeout=300 --heartbeat-interval=50'
COMPARE_regions = $(COMPILED_BIN)/$(COMPARE) $(DISTANT) --round-trip 40 --trials 3
COMPARE_zones = $(COMPILED_BIN)/$(COMPARE) $(DISTANT) --round-trip 2 --trials 0

figures:
	@rm -rf build/figures
	@$(MAKE) --no-print-directory missing-figures

missing-figures: $(READY) build/etcdload
	@$(BIN)/python -c 'from bench.clusters import etcd; print("make figures: beside etcd", etcd.version(etcd.find()))'
	@for program in etcdctl etcdutl nginx strace; do command -v $$program >/dev/null || \
	  { echo "make figures: this needs $$program on the PATH: see docs/design/benchmarks.md" >&2; exit 1; }; done
	@$(PIP_INSTALL) --editable '.[plot]'
	$(AGAIN) installed INSTALL=
	@$(MAKE) --no-print-directory --jobs 1 --keep-going $(COMPARISONS:%=build/figures/%.json) $(GENERATORS:%=build/figures/%.done); \
	  status=$$?; $(BIN)/python -m docs.generators.figures build/figures && exit $$status

# Only the times of whole commands, beside the etcdctl on the PATH.
command-figures: $(READY) installed
	@$(BIN)/python -m docs.generators.command_times $(COMPILED_BIN)/clientctl

# A comparison that fails still writes its partial results.
build/figures/%.json:
	@mkdir -p $(@D)
	@$(COMPARE_$*) --json $@.part
	@mv $@.part $@

build/figures/%.done:
	@mkdir -p $(@D)
	@$(ON_INSTALLATION) $(BIN)/python -m docs.generators.$* $(ARGUMENT_$*)
	@touch $@
