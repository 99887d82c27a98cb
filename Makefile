# `make help` lists the targets. .ci/setup installs missing programs and reports each of them.

CARGO ?= cargo
# The directory into which .ci/setup installs cargo.
export PATH := $(PATH):$(HOME)/.cargo/bin
export CLIPPY_CONF_DIR := $(CURDIR)/.ci
# Elsewhere, a test prints a message and passes when it lacks a program. Here it fails.
export PGHERD_TEST_NO_SKIP := 1
# Use the same random cases in every run, so that a failure is due to a change. For other cases, set
# PROPTEST_RNG_SEED=n, SEED=n or SEEDS=a..b.
export PROPTEST_RNG_SEED ?= 1
# The message of a failed test is sufficient; a backtrace would only hide it.
export RUST_BACKTRACE := 0
FMT := --config-path .ci/rustfmt.toml
NEXTEST := target/venv/bin/cargo-nextest nextest run --locked --config-file .ci/nextest.toml
# How often the tests of a series repeat a fault. Empty: as often as for the published figures.
WITH_ROUNDS = $(if $(ROUNDS),PGHERD_ROUNDS=$(ROUNDS))
# One test at a time, with its output and its limits for durations. A filter follows.
ALONE = $(WITH_ROUNDS) PGHERD_TEST_ALONE=1 $(NEXTEST) --workspace --profile release --no-capture --run-ignored all -E
# The parts of the second tier. Each commit has the next one.
SLICES := 12
SLICE ?= $(shell echo $$(($$(git rev-list --count HEAD) % $(SLICES) + 1)))
SETUPS := $(addprefix setup-,demo book package quick test container statefulset drivers pgcopydb)

.PHONY: help demo quick test test-slice test-only test-newest test-release test-seeds test-install run-tests fmt lint \
  doc generated build book install package build-for-glibc image $(SETUPS) setup-citus setup-released record-release \
  bench bench-citus bench-pooler bench-applications bench-at-rest bench-ctl bench-backup bench-links recording campaign fuzz \
  bench-usual soak clean $(addprefix campaign-,plain fleet sites citus)

help:
	@echo 'make demo          a cluster with three members on this machine'
	@echo
	@echo 'make quick         after an edit: tests without servers; CRATE=ha: one crate'
	@echo 'make test          lints and the first tier of the tests (needs root)'
	@echo 'make test-slice    a slice of the second tier; SLICE=1 to $(SLICES) chooses it'
	@echo 'make test-only     the tests of any tier that match NAME=regex, with output'
	@echo 'make test-newest   the first tier with the newest Patroni and PostgreSQL'
	@echo 'make test-release  all that a release needs; takes many hours'
	@echo 'make generated     man pages, completions and references, after a change'
	@echo 'make bench         write outages beside Patroni; more in docs/figures.md'
	@echo
	@echo 'make build         the programs, in target/release'
	@echo 'make book          the manual, in target/book'
	@echo 'make install       installs both below PREFIX (/usr/local), or into DESTDIR'
	@echo 'make package       deb, RPM and archive; GLIBC=2.31: also for older systems'
	@echo 'make image         a container image; IMAGE=name, PG_MAJORS="15 17",'
	@echo '                   EXTENSIONS="postgis-3 repack"'

# Incremental compilation would make the first build longer.
demo: setup-demo
	@[ -e target/debug/pgherd ] || echo 'Building pgherd. This takes 5 to 12 minutes on two cores, but only the first time.'
	CARGO_INCREMENTAL=0 $(CARGO) build --locked --bins
	./target/debug/pgherd demo $(DEMO)

# With CRATE, nothing of the simulator is built. Naming its package gives the dependencies the features that they have
# in the whole workspace, so that they are not built again.
quick: export SEEDS ?= 0..4
quick: setup-quick $(if $(CRATE),,fmt)
	$(NEXTEST) --profile quick --lib \
	  $(if $(CRATE),-p pgherd-$(CRATE) -p pgherd-simulator,--workspace --test programs --test simulator)

test: setup-test fmt lint doc run-tests

run-tests:
	.ci/in-memory $(NEXTEST) --workspace --profile ci $(if $(DCS),--ignore-default-filter -E 'test(/$(DCS)/)')

test-slice: ROUNDS ?= 2
test-slice: setup-test
	@echo 'Slice $(SLICE) of $(SLICES). `make test-slice SLICE=$(SLICE)` repeats it.'
	$(WITH_ROUNDS) .ci/in-memory $(NEXTEST) --workspace --profile slice --ignore-default-filter -E 'not default()' \
	  --partition slice:$(SLICE)/$(SLICES)

test-only: setup-test
	$(if $(NAME),,$(error Name the tests, for example: make test-only NAME=e2e::guard::))
	$(ALONE) 'test(/$(NAME)/)'

test-newest: setup-test
	.ci/newest $(MAKE) run-tests

test-release: setup-citus setup-statefulset setup-drivers setup-released test-seeds $(if $(PROGRAMS),,build)
	.ci/debian-postgresql 19
	$(ALONE) 'all()'

test-seeds: export SEEDS ?= 0..20000
test-seeds: export ARCHIVES ?= 0..20000
test-seeds: export PAIRS ?= 0..20000
test-seeds: export FLEETS ?= 0..20000
test-seeds: export LINKS ?= 0..20000
test-seeds: setup-demo
	$(CARGO) test --locked --profile bench -p pgherd-simulator -- seeds:: two_sites::random:: fleet:: links::

test-install: setup-test
	$(ALONE) 'test(the_demo_runs_after_cargo_install)'

fmt:
	$(CARGO) fmt --all --check -- $(FMT)

lint: setup-test
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings
	shellcheck .ci/debian-postgresql .ci/debian-program .ci/in-memory .ci/newest .ci/released .ci/run \
	  deploy/container/build deploy/kubernetes/chart/pgbouncer.sh tests/fixtures/nodes/image tests/fixtures/nodes/nodes
	target/venv/bin/ruff check --quiet --no-cache --line-length 120 tests/fixtures/applications tests/released \
	  tests/fixtures/nodes
	/usr/bin/mypy --strict --ignore-missing-imports --cache-dir target/mypy tests/fixtures/applications/pool.py \
	  tests/released/library.py tests/fixtures/nodes/application.py
	target/venv/bin/cfn-lint deploy/aws/fleet.yml
	target/venv/bin/cargo-deny --locked --workspace --log-level error --config .ci/deny.toml check bans licenses sources

doc: book
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --locked --workspace --lib --no-deps --document-private-items

generated: setup-quick
	UPDATE=1 $(NEXTEST) --workspace --lib --test programs -E 'test(/^generated::|the_schemas_match_the_types/)'

# What this version offers, for tests/released. Only a nightly rustdoc writes JSON without RUSTC_BOOTSTRAP.
record-release: setup-demo
	$(if $(RELEASE),,$(error Name the release, for example: make record-release RELEASE=v0.1.0))
	RECORD=$(RELEASE) $(CARGO) test --locked --workspace --test released offers::
	RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS='-Z unstable-options --output-format json --document-hidden-items' \
	  $(CARGO) doc --locked --workspace --lib --no-deps --target-dir target/library
	python3 tests/released/library.py target/library/doc >tests/fixtures/released/$(RELEASE)/library.txt

build: setup-demo
	$(CARGO) build --locked --release --bins

book: setup-book
	deploy/book

# The scripts explain their variables. make passes them on from its command line.
install:
	deploy/install

# PROGRAMS names a directory with built programs.
package: $(if $(PROGRAMS),setup-book,$(if $(GLIBC),build-for-glibc,setup-package build))
	deploy/package

# Programs that run with the glibc GLIBC and newer ones. Otherwise they need that of this host.
build-for-glibc: setup-package
	CARGO_ZIGBUILD_PYTHON_PATH=$(CURDIR)/target/zig/bin/python3 target/zig/bin/cargo-zigbuild zigbuild --locked \
	  --release --bins --target $(shell uname -m)-unknown-linux-gnu.$(GLIBC)

image: $(if $(PROGRAMS),,build)
	deploy/container/build

$(SETUPS): setup-%:
	@.ci/setup $*

setup-released: setup-demo
	.ci/released 0798637 de0126d2

setup-citus:
	@[ -x "$$PGHERD_TEST_CITUS/pg_config" ] && [ -e "$$("$$PGHERD_TEST_CITUS/pg_config" --pkglibdir)/citus.so" ] || { \
	  echo 'This needs a PostgreSQL with Citus, which the user postgres can read. Name the directory of its programs:'; \
	  echo '  make $(MAKECMDGOALS) PGHERD_TEST_CITUS=/usr/lib/postgresql/17/bin'; exit 1; }
	@.ci/setup test

bench: setup-test
	$(if $(DCS),PGHERD_BENCH_DCS=$(DCS)) $(if $(BACKUP),PGHERD_BENCH_BACKUP=1) $(if $(COMMITS),PGHERD_BENCH_COMMITS=1) \
	  $(if $(BUSY),PGHERD_BENCH_BUSY=1) $(CARGO) bench --locked --bench write_outage

bench-citus: export PGHERD_TEST_PROGRAMS := $(abspath $(or $(PROGRAMS),target/release))
bench-citus: setup-citus $(if $(PROGRAMS),,build)
	$(WITH_ROUNDS) $(CARGO) test --locked --test servers -- --ignored --nocapture citus::benchmark::

bench-applications: export PGHERD_TEST_PROGRAMS := $(abspath $(or $(PROGRAMS),target/release))
bench-applications: setup-test setup-drivers $(if $(PROGRAMS),,build)
	$(ALONE) 'test(/applications::(benchmark|every_driver)/)' --ignore-default-filter

bench-links: export PGHERD_TEST_PROGRAMS := $(abspath $(or $(PROGRAMS),target/release))
bench-links: setup-test setup-pgcopydb $(if $(PROGRAMS),,build)
	$(WITH_ROUNDS) $(CARGO) test --locked --test servers -- --ignored --nocapture --test-threads 1 links::benchmark::

# NAME selects one of the benchmarks or soaks. They use the disk, because the data have gigabytes.
bench-usual soak: export PGHERD_TEST_PROGRAMS := $(abspath $(or $(PROGRAMS),target/release))
bench-usual: setup-test $(if $(PROGRAMS),,build)
	$(WITH_ROUNDS) $(CARGO) test --locked --test servers -- --ignored --nocapture --test-threads 1 \
	  $(if $(NAME),usual::outages::$(NAME),usual::outages:: --skip at_other_sizes)

soak: setup-test $(if $(PROGRAMS),,build)
	$(ALONE) 'test(usual::soaks::$(NAME))'

bench-pooler: setup-test
	PGHERD_POOLER_SWITCHOVERS=20 $(CARGO) test --locked --test servers through_haproxy_and_pgbouncer -- --nocapture

bench-at-rest: setup-test
	$(CARGO) bench --locked --bench at_rest

bench-ctl: setup-test
	$(CARGO) build --locked --release --bin pgherdctl
	$(CARGO) bench --locked --profile dev --bench ctl

bench-backup: setup-test
	$(CARGO) bench --locked --bench backup

recording: setup-demo
	$(CARGO) bench --locked --profile dev --bench recording

# Each parser gets a process of its own, because an input may kill it. A parser that does not end is stopped.
fuzz: export FUZZ_SECONDS ?= 3600
fuzz: setup-demo
	$(CARGO) test --locked --profile fuzz --workspace --lib --no-run
	@for program in $$($(CARGO) test --locked --profile fuzz --workspace --lib --no-run 2>&1 | sed -n 's/.*(\(target.*\))/\1/p'); do \
	  "$$program" --list | sed -n "s|^\(.*::fuzz_$(FUZZ).*\): test$$|$$program --exact \1 --nocapture --quiet|p"; \
	done | xargs -r -P "$$(nproc)" -L 1 timeout $$((FUZZ_SECONDS + 60)) nice || \
	  { echo 'At least one parser has failed: its input is in target/fuzz.'; exit 1; }

# KINDS=plain, fleet, sites or citus selects some.
KINDS ?= plain fleet sites citus
campaign: $(addprefix campaign-,$(KINDS))

campaign-%: export PGHERD_TEST_PROGRAMS := $(abspath $(or $(PROGRAMS),target/release))

# With these options, the clients need no other build than the tests.
campaign-plain: setup-test $(if $(PROGRAMS),,build)
	$(CARGO) bench --locked --workspace --profile test --bench campaign

campaign-citus: setup-citus
campaign-fleet campaign-sites campaign-citus: campaign-%: setup-test $(if $(PROGRAMS),,build)
	$(ALONE) 'test(hosts::campaign::$*)'

clean:
	$(CARGO) clean

include .ci/aliases.mk
