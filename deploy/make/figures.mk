# The comparisons with etcd that the README and the manual show.

.PHONY: figures missing-figures steady-figures

build/etcdload: $(wildcard bench/etcdload/*.go)
	@test -d /usr/share/gocode/src/go.etcd.io/etcd/clientv3 || \
	  { echo 'make: this needs: sudo apt-get install golang-go golang-etcd-server-dev' >&2; exit 1; }
	@GO111MODULE=off GOPATH=/usr/share/gocode GOFLAGS= go build -o $@ ./bench/etcdload

# Compares with the newest etcd on the PATH, and rewrites the figures in the README and the manual. If a measurement fails,
# the others are still used, and `make missing-figures` repeats only that one.
ROUNDS ?= 7
COMPARISONS = steady production sustained million plaintext plain equal-timeouts default-timeouts regions zones
COMPILED_BIN = $(INSTALLED)/opt/raftd/venv/bin
# A generator and the servers that it starts import the installation's packages, and only `docs` and `tests` from this checkout.
ON_INSTALLATION = PYTHONSAFEPATH=1 PYTHONPATH="$$(realpath $(INSTALLED)/opt/raftd/venv/lib/python*/site-packages):$(CURDIR)"
GENERATORS = command_times large_store long_steps nginx_hop ordinary_load queues
ARGUMENT_command_times = $(COMPILED_BIN)/clientctl
ARGUMENT_large_store = $(COMPILED_BIN)
ARGUMENT_nginx_hop = $(COMPILED_BIN)/raftd-bench
ARGUMENT_ordinary_load = $(COMPILED_BIN) build/etcdload
COMPARE = $(COMPILED_BIN)/raftd-bench compare --quick --peer-load build/etcdload --peer-load-only --rounds $(ROUNDS) --trials 0
PRODUCTION = --production --sync-delay 2
# A flush comes after ten seconds at the latest, so each of these runs includes one.
SUSTAINED = $(PRODUCTION) --rounds 3 --seconds 10
USUAL_PUTS = --task 'put, 64 clients' --task 'put, 200 per second'
PLAINTEXT = --seconds 0.5 --way stock-leader --way stock-nodes
FAILOVERS = --rounds 1 --task 'put, 1 client' --trials 5
DISTANT = --way stock --task '1 client' --task 'put, 64 clients'
FLAGS_steady = $(PRODUCTION) --task 'steady state'
FLAGS_production = $(PRODUCTION) --third etcd $(USUAL_PUTS) --task 'put, 1 client' --task 'free lock' \
  --task 'list of ten keys, 64' --task 'linearizable get, 64 clients'
FLAGS_sustained = $(SUSTAINED) $(USUAL_PUTS) --task kB
FLAGS_million = $(SUSTAINED) --random-keys 1000000 --write-iops 3000 $(USUAL_PUTS)
FLAGS_plaintext = $(PLAINTEXT) --way stock --way proxy --task 'put, 1 client' --task 'put, 64' --task 'put, 256' \
  --task 'get, 1 client' --task 'linearizable get, 256' --task '100 keys' --task 'contended lock' --task 'a watch'
FLAGS_plain = $(PLAINTEXT) --third $(BIN)/raftd --task 'put, 1 client' --task 'put, 64' --task 'linearizable get, 256'
FLAGS_equal-timeouts = $(FAILOVERS) --peer-flags '--election-timeout=300 --heartbeat-interval=50'
FLAGS_default-timeouts = $(FAILOVERS) --way etcd
FLAGS_regions = $(DISTANT) --round-trip 40 --way stock-nodes --rounds 3 --trials 3
FLAGS_zones = $(DISTANT) --round-trip 2 --seconds 0.5

figures:
	@rm -rf build/figures
	@$(MAKE) --no-print-directory missing-figures

missing-figures: $(READY) build/etcdload
	@$(BIN)/python -c 'from bench.clusters import etcd; print("make figures: beside etcd", etcd.version(etcd.find()))'
	@for program in etcdctl etcdutl nginx; do command -v $$program >/dev/null || \
	  { echo "make figures: this needs $$program on the PATH: see docs/design/benchmarks.md" >&2; exit 1; }; done
	@$(PIP_INSTALL) --editable '.[plot]'
	$(AGAIN) installed INSTALL=
	@$(MAKE) --no-print-directory --jobs 1 --keep-going $(COMPARISONS:%=build/figures/%.json) $(GENERATORS:%=build/figures/%.done); \
	  status=$$?; $(BIN)/python -m docs.generators.figures build/figures && exit $$status

# Only the steady state, which gives the README's throughput and latency. Each of its three rounds takes three minutes, or two
# with ARGS='--way stock'.
steady-figures: $(READY) build/etcdload installed
	@rm -f build/figures/steady.json
	@$(MAKE) --no-print-directory build/figures/steady.json
	@$(BIN)/python -m docs.generators.figures build/figures steady

# Only the times of whole commands, beside the etcdctl on the PATH.
command-figures: $(READY) installed
	@$(BIN)/python -m docs.generators.command_times $(COMPILED_BIN)/clientctl

# A comparison that fails still writes its partial results. The last of two equal flags wins, so
# ARGS='--rounds 1 --seconds 0.2' shortens the loads.
build/figures/%.json:
	@mkdir -p $(@D)
	@$(COMPARE) $(FLAGS_$*) $(ARGS) --json $@.part
	@mv $@.part $@

build/figures/%.done:
	@mkdir -p $(@D)
	@$(ON_INSTALLATION) $(BIN)/python -m docs.generators.$* $(ARGUMENT_$*)
	@touch $@
