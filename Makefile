# Shortcuts for plain cargo commands.

TARGET := $(or $(CARGO_TARGET_DIR),target)
CARGO_TEST := cargo test --locked --no-fail-fast
# Packages and benchmarks use link-time optimization.
DIST := cargo build --profile dist --locked
SIM := $(TARGET)/release/simulations
# Rows of `make bench`, separated by commas; empty for all.
ROWS ?=
# A kvdb binary for `make dist`, `make test-dist`, `make bench-peers`, `make bench-iroh`, `make bench-groups`, `make bench-files`, `make bench-redis`, and the x86-64 Linux nodes of `make test-aarch64` and `make test-windows`; empty to build one.
BINARY ?=
# The CPU of `make dist`: aarch64 to cross-compile; empty for this machine's. Other tools set ARCH in the environment, so that is ignored.
ARCH :=
# The system of `make dist`: windows to cross-compile; empty for Linux. OS in the environment is ignored too.
OS := $(if $(filter %.exe,$(BINARY)),windows)
# 1 if the Linux packages of `make dist` must run on glibc 2.28, which needs micromamba; 0 to link against this machine's libraries.
PORTABLE := $(if $(OS)$(BINARY),0,1)
# 1 to build `make dist` with profile-guided optimization, which has to run the binary; 0 to skip it.
PGO := $(if $(ARCH)$(OS)$(BINARY),0,1)
WITH_PGO = $(filter 1,$(PGO))
# The CPU for which scripts/portable.sh builds; empty with PORTABLE=0.
PORTABLE_ARCH = $(if $(filter 1,$(PORTABLE)),$(or $(ARCH),$(shell uname -m)))
LINUX_COMPILER = $(if $(PORTABLE_ARCH),scripts/portable.sh $(PORTABLE_ARCH),$(if $(ARCH),scripts/cross.sh $(ARCH)))
LINUX_BINARY = $(TARGET)/$(if $(WITH_PGO),pgo,$(addsuffix -unknown-linux-gnu/,$(or $(ARCH),$(PORTABLE_ARCH)))dist)/kvdb
LINUX_BUILD = $(LINUX_COMPILER) $(if $(WITH_PGO),scripts/pgo.sh $(LINUX_BINARY),$(DIST) --bin kvdb)
WINDOWS_BUILD := scripts/rust-std.sh x86_64-pc-windows-gnu scripts/cross.sh windows cargo build --locked --target-dir $(TARGET)/windows
WINDOWS_OUTPUT := $(TARGET)/windows/x86_64-pc-windows-gnu
DIST_BINARY = $(if $(OS),$(WINDOWS_OUTPUT)/dist/kvdb.exe,$(LINUX_BINARY))
DIST_BUILD = $(if $(OS),$(WINDOWS_BUILD) --profile dist --bin kvdb,$(LINUX_BUILD))
# The directory of the packages for `make test-windows`, such as dist/windows; empty to package the test build.
PACKAGES :=
PEERS := --manifest-path tests/peers/Cargo.toml
IROH := --manifest-path tests/peers/iroh/Cargo.toml
PEERS_TARGET := $(TARGET)/peers
# Flags of `make t`, `make history`, `make cost`, `make bench-peers`, `make bench-iroh`, `make bench-groups`, `make bench-files`, `make bench-redis` and `make test-windows`.
ARGS ?=

# The package of `make t`, and a part of the tests' names; empty for all of its quick tests.
CRATE ?= tests
TEST ?=

# Most tests wait for other processes, so more run at once than a small machine has cores.
export RUST_TEST_THREADS ?= 4

# The ignored tests of each suite, as filters of cargo-nextest. `test-storage` takes the rest, so none is left out.
UPGRADE := ((package(tests) | package(history)) & test(upgrade::))
FLEET := (test(/^(redis::)?(fleet|crash|released)::/) - package(simulations)) | package(hoarder) | (package(history) - $(UPGRADE))
NETWORK := test(/^(networks|hostile|transport)::/)
CATCHING_UP := package(tests) & test(/^catching_up::/)
EDGE := (package(tests) & test(/^join::/)) - $(UPGRADE)
FLOODS := package(daemon) & test(::floods::)
SIMULATED := package(simulations)
# Gives a command the last release's binary, which the upgrade tests need.
WITH_RELEASE := KVDB_OLD_BINARY=$$(scripts/compat.sh binary) && export KVDB_OLD_BINARY &&
PYTEST := KVDB_TEST_BINARY=$(TARGET)/debug/kvdb tests/e2e/.venv/bin/pytest -n 3 --dist loadfile --durations 5
CLIENT_TESTS := $(wildcard tests/e2e/test_conformance*.py) $(wildcard tests/e2e/test_python_*.py) $(wildcard tests/e2e/test_javascript*.py)
DOCS_TESTS := $(wildcard tests/e2e/test_snippets*.py)
REDIS_TESTS := $(wildcard tests/e2e/test_redis*.py)
E2E_SAMPLES = $(addprefix tests/e2e/,$(shell awk '/^[a-z]/ && $$2 ~ /\.py/ { print $$2 }' .ci/samples))
SUITES = $(shell awk '/^[a-z]/ { print $$1 }' .ci/suites)

# No target is a file.
.PHONY: $(shell awk -F : '/^[a-z][a-z0-9-]*:/ { print $$1 }' Makefile)
# Targets replace each other's programs in the target directory.
.NOTPARALLEL:

help: ## show this list
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## /{printf "make %-14s %s\n", $$1, $$2}' Makefile

setup: ## install missing build dependencies other than Rust (Debian, Ubuntu)
	@scripts/setup.sh

demo: setup ## on loopback, let peers share a database and lose a disk, then kill a member of a fleet under load
	@scripts/demo.sh start

demo-stop: ## stop the demo's nodes
	@scripts/demo.sh stop

test: setup ## run the quick tests
	$(CARGO_TEST)

# tests/compat/Cargo.toml explains the second package.
t: ## run one package's tests without rebuilding dependencies: CRATE=crdt TEST=part_of_a_name
	$(if $(filter tests history,$(CRATE)),cargo build --locked --bin kvdb)
	$(CARGO_TEST) -p $(CRATE) -p compat --tests -- $(if $(TEST),--include-ignored $(TEST)) $(ARGS)

test-build: setup
	scripts/compat.sh binary
	$(CARGO_TEST) --no-run

test-full: test ## also run all slow tests and fault injection (needs Linux and root)
	$(WITH_RELEASE) scripts/nextest 'all()'

test-fleet: setup ## run the slow fleet, crash and history tests (needs Linux and root)
	scripts/nextest '$(FLEET)'

test-gate: setup ## run those of test-fleet, and the samples of the other slow suites in .ci/samples (needs Linux and root)
	$(WITH_RELEASE) samples=$$(.ci/sample-filter) && scripts/nextest "$(FLEET) | $$samples"

test-gate-e2e: e2e-build
	$(PYTEST) $(E2E_SAMPLES)

test-network: setup
	scripts/nextest '$(NETWORK)'

test-catch-up: setup
	scripts/nextest '$(CATCHING_UP)'

test-edge: setup
	scripts/nextest '$(EDGE)'

test-floods: setup
	scripts/nextest '$(FLOODS)'

test-storage: setup
	$(WITH_RELEASE) scripts/nextest 'not ($(FLEET) | $(NETWORK) | $(CATCHING_UP) | ($(EDGE)) | $(FLOODS) | $(SIMULATED) | $(UPGRADE))'

e2e-build:
	scripts/setup.sh --ci
	cargo build --locked --bin kvdb --example conformance

test-e2e: e2e-build ## test with Chromium, nginx, Schemathesis, Python, Go, JavaScript and Redis clients (needs Linux and root; installs them)
	$(PYTEST) tests/e2e

test-clients: e2e-build
	$(PYTEST) $(CLIENT_TESTS)
	KVDB_TEST_FULL=1 $(PYTEST) -n 0 tests/e2e/test_conformance.py::test_lease_survives_the_failure_and_return_of_any_member

test-docs: e2e-build ## run the recipes, the production walk-through and the other programs of the manual (needs Linux and root)
	$(PYTEST) $(DOCS_TESTS)

test-redis: e2e-build
	$(PYTEST) $(REDIS_TESTS)

test-web: e2e-build
	$(PYTEST) tests/e2e $(addprefix --ignore ,$(CLIENT_TESTS) $(DOCS_TESTS) $(REDIS_TESTS))

dist: $(if $(BINARY),,setup) ## build a tarball, a Debian package, a wheel and an npm package in dist/; ARCH=aarch64 and OS=windows cross-compile; PGO=0 skips profile-guided optimization; PORTABLE=0 uses this machine's libraries
	$(if $(filter-out aarch64,$(ARCH)),$(error ARCH must be aarch64 or empty, not $(ARCH)))
	$(if $(filter-out windows,$(OS)),$(error OS must be windows or empty, not $(OS)))
	$(if $(filter-out 0 1,$(PORTABLE)),$(error PORTABLE must be 0 or 1, not $(PORTABLE)))
	$(if $(and $(OS),$(ARCH)$(filter 1,$(PORTABLE))),$(error ARCH and PORTABLE apply only to Linux))
	$(if $(and $(OS),$(BINARY),$(if $(filter %.exe,$(BINARY)),,1)),$(error for Windows, BINARY must end in .exe))
	$(if $(filter-out 0 1,$(PGO)),$(error PGO must be 0 or 1, not $(PGO)))
	$(if $(and $(WITH_PGO),$(ARCH)$(OS)$(BINARY)),$(error PGO builds and runs a binary on this machine, so omit ARCH, OS and BINARY))
	$(if $(ARCH),scripts/setup.sh --aarch64)
	$(if $(OS),scripts/setup.sh --windows)
	$(if $(WITH_PGO),scripts/setup.sh --pgo)
	$(if $(BINARY),,$(DIST_BUILD))
	DIST_PORTABLE=$(PORTABLE) scripts/dist.sh "$(or $(BINARY),$(DIST_BINARY))" dist$(addprefix /,$(ARCH)$(OS))

test-dist: setup ## package the test build, then install, run and remove it in a sandbox (needs root and scripts/setup.sh --ci)
	$(if $(BINARY),,cargo build --locked --bin kvdb)
	scripts/test-dist.sh "$(or $(BINARY),$(TARGET)/debug/kvdb)"

test-aarch64: $(if $(BINARY),,setup) ## build the aarch64 packages, and run them under qemu-user on the golden data and with x86-64 members
	$(MAKE) dist ARCH=aarch64 BINARY=
	$(if $(BINARY),,cargo build --locked --bin kvdb)
	scripts/test-aarch64.sh dist/aarch64 "$(or $(BINARY),$(TARGET)/debug/kvdb)"

test-windows: ## package the test build for Windows, or take PACKAGES=dist/windows, and run it and the clients under Wine (needs root and micromamba)
	scripts/setup.sh --ci
	scripts/setup.sh --windows
	$(if $(BINARY),,cargo build --locked --bin kvdb)
	$(WINDOWS_BUILD) $(if $(PACKAGES),--package kvdb-client --features async,--bin kvdb) --example conformance
	$(if $(PACKAGES),,DIST_COMPRESSION=1 scripts/dist.sh $(WINDOWS_OUTPUT)/debug/kvdb.exe $(TARGET)/windows/packages)
	scripts/test-windows.sh "$(or $(PACKAGES),$(TARGET)/windows/packages)" "$(or $(BINARY),$(TARGET)/debug/kvdb)" \
	  $(WINDOWS_OUTPUT)/debug/examples/conformance.exe $(ARGS)

test-git: setup ## test `cargo install --git`, and the libraries and the simulator by git URL, on the last commit (needs jq)
	scripts/test-git.sh

sim-build: setup
	scripts/build.sh simulations

mutations-build: setup
	KVDB_FEATURES=simulations/mutations scripts/build.sh simulations

sim: sim-short sim-long mutations ## simulate every scenario, and check that every mutation is caught, on fixed seeds

sim-short: sim-build
	$(SIM) run --scenario all --seeds 0..2

sim-long: sim-seeds sim-cases

sim-seeds: sim-build
	$(SIM) run --scenario all --seeds 2..6
	for scenario in chaos swarm swarm-fleet; do $(SIM) run --scenario $$scenario --seeds 6..36 || exit 1; done

sim-cases: setup
	scripts/nextest '$(SIMULATED)'

mutations: mutations-build
	$(SIM) mutations

sim-fresh: sim-build ## simulate every scenario on random seeds, printed for replay (SEEDS=10 of each)
	$(SIM) run --scenario all --fresh $(or $(SEEDS),10)

mutation-seeds: mutations-build ## update the seeds that catch each mutation, in simulations/mutations.md
	$(SIM) mutations >$(TARGET)/mutations.md
	mv $(TARGET)/mutations.md simulations/mutations.md

history: setup ## run a real fleet under a random workload and faults, and check what its clients saw (see ARGS=--help)
	scripts/build.sh kvdb history
	$(TARGET)/release/history $(ARGS)

check: check-quick test sim-short ## run the pre-commit checks: lints, quick tests and short simulations

check-release: ## run every check (needs Linux and root)
	scripts/setup.sh --ci
	$(MAKE) -k check test-fleet test-dist $(SUITES) bench-quick test-git test-windows

check-quick: lint-format lint-statements lint-clippy lint-deny lint-features lint-suites lint-shell lint-alerts lint-lua lint-web lint-python lint-clients ## check formatting, lints and dependencies; installs the linters, and runs no tests

lint-tools:
	@scripts/setup.sh --lint

lint-format: setup
	cargo fmt --all --check
	cargo fmt $(PEERS) --check
	cargo fmt $(IROH) --check

lint-statements: lint-tools
	git ls-files -z '*.rs' | xargs -0 tests/e2e/.venv/bin/ast-grep scan --rule .ast-grep.yml

lint-clippy: setup
	cargo clippy --all-targets --locked --keep-going -- -D warnings

lint-first-test: setup
	scripts/test-git.sh --count-only
	cargo check -p simulations --no-default-features --locked

lint-mutations: setup
	cargo clippy --bin simulations --features simulations/mutations --locked -- -D warnings

lint-peers:
	@scripts/setup.sh --peers
	cargo clippy $(PEERS) --target-dir $(PEERS_TARGET) --locked -- -D warnings

lint-iroh:
	cargo clippy $(IROH) --target-dir $(TARGET)/iroh --locked -- -D warnings

lint-fuzz: lint-tools
	scripts/fuzz --check

lint-doc: setup
	RUSTDOCFLAGS='-D warnings' cargo doc --no-deps --locked --keep-going

# Shows that `crdt` needs no operating system.
lint-wasm: setup
	scripts/rust-std.sh wasm32-unknown-unknown cargo build -p crdt --locked --target wasm32-unknown-unknown --target-dir $(TARGET)/wasm

lint-platforms: setup ## run Clippy for macOS and Windows, without a cross compiler
	scripts/check-fullfsync.sh
	scripts/check-platforms.sh

# The check of advisories needs the network; see deny.toml.
lint-deny: setup
	scripts/tool cargo-deny --locked check bans licenses sources

lint-features:
	scripts/check-features.sh

lint-suites:
	.ci/check-suites

lint-shell: lint-tools
	shellcheck scripts/* packaging/debian/p* clients/check tests/e2e/*.sh $(filter-out .ci/samples .ci/suites,$(wildcard .ci/*))

lint-alerts: lint-tools
	promtool test rules monitoring/alerts.test.yml

lint-lua: lint-tools
	luacheck --std lua51 daemon/src

lint-web: lint-tools
	npm --prefix daemon/console run check
	npm --prefix tests/e2e/redis_clients run check

lint-python: lint-tools
	cd tests/e2e && .venv/bin/ruff format --check && .venv/bin/ruff check && .venv/bin/mypy .

lint-clients: lint-tools
	clients/check

compat-manual: e2e-build ## run the programs and commands of the last release's manual against this checkout (needs Linux and root)
	$(PYTEST) -n 0 tests/e2e/released/test_manual.py

compat-upgrade: setup ## upgrade running nodes of the last release, one at a time
	scripts/compat.sh upgrade

cost: e2e-build ## count allocations, socket writes, disk syncs and instructions per call; fails if one rose (see ARGS=--help)
	KVDB_TEST_BINARY=$(TARGET)/debug/kvdb tests/e2e/.venv/bin/python tests/e2e/cost.py $(ARGS)

bench: setup ## benchmark against plain RocksDB and measure failover (select with ROWS=get,list); writes bench-report.json
	$(DIST) --bin bench --bin kvdb
	$(TARGET)/dist/bench $(if $(ROWS),--rows $(ROWS)) --out bench-report.json

bench-quick: setup
	scripts/build.sh bench kvdb
	$(TARGET)/release/bench --quick --out /dev/null

bench-peers: $(if $(ARGS),,bench-iroh) ## benchmark against etcd and NATS KV, and without ARGS also iroh-docs (needs Linux and Go; see ARGS=--help); updates docs/benchmarks.md
	@scripts/setup.sh --peers
	$(if $(BINARY),,$(DIST) --bin kvdb)
	cargo build --release --locked $(PEERS) --target-dir $(PEERS_TARGET)
	go build -C tests/peers/go -o $(abspath $(PEERS_TARGET))/bench-go
	scripts/bench-peers.sh $(PEERS_TARGET)/release/bench-peers --bench-go $(PEERS_TARGET)/bench-go \
	  --kvdb "$(or $(BINARY),$(TARGET)/dist/kvdb)" $(or $(ARGS),--page docs/benchmarks.md)

bench-iroh: ## benchmark standalone peers against iroh-docs (needs Linux; see ARGS=--help); updates docs/benchmarks.md
	$(if $(BINARY),,$(DIST) --bin kvdb)
	cargo build --release --locked $(IROH) --target-dir $(TARGET)/iroh
	$(TARGET)/iroh/release/bench-iroh --kvdb "$(or $(BINARY),$(TARGET)/dist/kvdb)" $(or $(ARGS),--page docs/benchmarks.md)

bench-groups: ## measure joins and writes in groups of 4 and 40 peers (needs Linux and root; see ARGS=--help)
	scripts/setup.sh --ci
	$(if $(BINARY),,$(DIST) --bin kvdb)
	KVDB_TEST_BINARY="$(or $(BINARY),$(TARGET)/dist/kvdb)" unshare --net \
	  sh -c 'ip link set lo up && tests/e2e/.venv/bin/python tests/e2e/bench_groups.py $(ARGS)'

bench-files: ## compare the replication of files with Syncthing (needs Linux and root; see ARGS=--help)
	scripts/setup.sh --ci
	scripts/setup.sh --syncthing
	$(if $(BINARY),,$(DIST) --bin kvdb)
	KVDB_TEST_BINARY="$(or $(BINARY),$(TARGET)/dist/kvdb)" unshare --net \
	  sh -c 'ip link set lo up && tests/e2e/.venv/bin/python tests/e2e/bench_files.py $(ARGS)'

bench-redis: ## compare a fleet with Redis under redis-benchmark (needs Linux and root; see ARGS=--help)
	scripts/setup.sh --ci
	$(if $(BINARY),,$(DIST) --bin kvdb)
	KVDB_TEST_BINARY="$(or $(BINARY),$(TARGET)/dist/kvdb)" tests/e2e/.venv/bin/python tests/e2e/bench_redis.py $(ARGS)
