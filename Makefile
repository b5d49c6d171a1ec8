# Shortcuts for plain cargo commands.

TARGET := $(or $(CARGO_TARGET_DIR),target)
TEST := cargo test --locked --no-fail-fast
# Packages and benchmarks use link-time optimization.
DIST := cargo build --profile dist --locked
SIM := $(TARGET)/release/simulations
# Rows of `make bench`, separated by commas; empty for all.
ROWS ?=
# A kvdb binary for `make dist`, `make test-dist` and `make bench-redis`; empty to build one.
BINARY ?=
# Releases of `make compat`: commits or `latest`; empty for all.
RELEASES ?=
PEERS := --manifest-path tests/peers/Cargo.toml
PEERS_TARGET := $(TARGET)/peers
# Flags of `make history`, `make cost`, `make bench-peers` and `make bench-redis`.
ARGS ?=

.PHONY: help setup demo demo-stop test test-full test-e2e dist test-dist test-git sim-build sim sim-fresh mutation-seeds history check check-quick compat api-list cost bench bench-peers bench-redis

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## /{printf "make %-14s %s\n", $$1, $$2}' Makefile

setup: ## install missing build dependencies other than Rust (Debian, Ubuntu)
	@scripts/setup.sh

demo: setup ## start a local three-node fleet, load data, kill a node and print the longest write pause
	@scripts/demo.sh start

demo-stop: ## stop the demo fleet
	@scripts/demo.sh stop

test: setup ## run the quick tests
	$(TEST)

test-full: test ## also run the slow tests and fault injection (needs Linux and root)
	$(TEST) --tests -- --ignored

test-e2e: setup ## test with Chromium, nginx, Schemathesis, Python, Go and Redis clients (needs Linux and root; installs them)
	scripts/setup.sh --ci
	$(TEST) --no-run --test http
	cargo build --locked --example conformance
	KVDB_TEST_BINARY=$(TARGET)/debug/kvdb tests/e2e/.venv/bin/pytest tests/e2e

dist: $(if $(BINARY),,setup) ## build a tarball and a Debian package in dist/
	$(if $(BINARY),,$(DIST) --bin kvdb)
	scripts/dist.sh "$(or $(BINARY),$(TARGET)/dist/kvdb)" dist

test-dist: setup ## package the test build, then install, run and remove it in a sandbox (needs root and scripts/setup.sh --ci)
	$(if $(BINARY),,$(TEST) --no-run)
	scripts/test-dist.sh "$(or $(BINARY),$(TARGET)/debug/kvdb)"

test-git: setup ## test `cargo install --git` and a dependency by git URL, on the last commit (needs jq)
	scripts/test-git.sh

sim-build: setup
	KVDB_FEATURES=simulations/mutations scripts/build.sh simulations

# `make test` runs seeds 0 and 1 of most scenarios.
sim: sim-build ## simulate every scenario, and check that every mutation is caught, on fixed seeds
	$(SIM) run --scenario all --seeds 2..6
	for scenario in chaos swarm swarm-fleet; do $(SIM) run --scenario $$scenario --seeds 6..36 || exit 1; done
	$(SIM) mutations

sim-fresh: sim-build ## simulate every scenario on random seeds, printed for replay (SEEDS=10 of each)
	$(SIM) run --scenario all --fresh $(or $(SEEDS),10)

mutation-seeds: sim-build ## update the seeds that catch each mutation, in simulations/mutations.md
	$(SIM) mutations >$(TARGET)/mutations.md
	mv $(TARGET)/mutations.md simulations/mutations.md

history: setup ## run a real fleet under a random workload and faults, and check what its clients saw (see ARGS=--help)
	scripts/build.sh kvdb history
	$(TARGET)/release/history $(ARGS)

check: check-quick test sim ## run all pre-commit checks: lints, tests, simulations and a quick benchmark
	scripts/build.sh bench kvdb
	$(TARGET)/release/bench --quick --out /dev/null

check-quick: setup ## check formatting, lints, rustdoc and the wasm build of crdt; runs no tests
	cargo fmt --all --check
	cargo clippy --all-targets --locked -- -D warnings
	cargo clippy --bin simulations --features simulations/mutations --locked -- -D warnings
	@scripts/setup.sh --peers
	cargo fmt $(PEERS) --check
	cargo clippy $(PEERS) --target-dir $(PEERS_TARGET) --locked -- -D warnings
	cargo check --manifest-path fuzz/Cargo.toml --locked
	RUSTDOCFLAGS='-D warnings' cargo doc --no-deps --locked
	@if rustup target list --installed 2>/dev/null | grep -qx wasm32-unknown-unknown; then \
	  echo 'cargo build -p crdt --target wasm32-unknown-unknown'; \
	  cargo build --release -p crdt --locked --target wasm32-unknown-unknown; \
	else echo 'skipped: crdt for wasm32-unknown-unknown (rustup target add wasm32-unknown-unknown)'; fi
	@if command -v shellcheck >/dev/null; then shellcheck scripts/* packaging/debian/p* clients/check .ci/run; \
	else echo 'skipped: shellcheck is not installed'; fi
	@if command -v luacheck >/dev/null; then luacheck --std lua51 daemon/src; else echo 'skipped: luacheck is not installed'; fi
	@for project in daemon/console tests/e2e/redis_clients; do \
	  if [ -d $$project/node_modules ]; then npm --prefix $$project run check || exit 1; \
	  else echo "skipped: tsc and Biome in $$project (scripts/setup.sh --ci)"; fi; \
	done
	@if [ -d tests/e2e/.venv ]; then cd tests/e2e && .venv/bin/ruff format --check && .venv/bin/ruff check && .venv/bin/mypy .; \
	else echo 'skipped: Ruff and mypy (scripts/setup.sh --ci)'; fi
	@if [ -d tests/e2e/.venv ]; then clients/check; else echo 'skipped: the Python and Go clients (scripts/setup.sh --ci)'; fi

compat: setup ## check the public API against every release, and a rolling upgrade from 0.3.0 (select with RELEASES=latest)
	scripts/compat.sh api $(RELEASES)
	scripts/compat.sh upgrade $(RELEASES)

api-list: setup ## update the list of public items, in tests/compat/api.txt
	scripts/compat.sh list

cost: ## count allocations, task polls, system calls and instructions per call; fails if one rose by a tenth (see ARGS=--help)
	scripts/setup.sh --ci
	$(TEST) --no-run --test http
	KVDB_TEST_BINARY=$(TARGET)/debug/kvdb tests/e2e/.venv/bin/python tests/e2e/cost.py $(ARGS)

bench: setup ## benchmark against plain RocksDB and measure failover (select with ROWS=get,list); writes bench-report.json
	$(DIST) --bin bench --bin kvdb
	$(TARGET)/dist/bench $(if $(ROWS),--rows $(ROWS)) --out bench-report.json

bench-peers: ## benchmark against etcd and NATS KV (needs Linux and Go; see ARGS=--help); updates docs/benchmarks.md
	@scripts/setup.sh --peers
	$(DIST) --bin kvdb
	cargo build --release --locked $(PEERS) --target-dir $(PEERS_TARGET)
	scripts/bench-peers.sh $(PEERS_TARGET)/release/bench-peers --kvdb $(TARGET)/dist/kvdb $(or $(ARGS),--page docs/benchmarks.md)

bench-redis: ## compare a fleet with Redis under redis-benchmark (needs Linux and root; see ARGS=--help)
	scripts/setup.sh --ci
	$(if $(BINARY),,$(DIST) --bin kvdb)
	KVDB_TEST_BINARY="$(or $(BINARY),$(TARGET)/dist/kvdb)" tests/e2e/.venv/bin/python tests/e2e/bench_redis.py $(ARGS)
