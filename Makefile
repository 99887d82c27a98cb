# `make help` lists the targets. .ci/setup installs missing programs and reports each of them.

CARGO ?= cargo
# The directory into which .ci/setup installs cargo.
export PATH := $(PATH):$(HOME)/.cargo/bin
export CLIPPY_CONF_DIR := $(CURDIR)/.ci
# Elsewhere, a test prints a message and passes when it lacks a program. Here it fails.
quick test run-tests test-series: export PGHERD_TEST_NO_SKIP := 1
# Use the same random cases in every run, so that a failure is due to a change. For other cases, set
# PROPTEST_RNG_SEED=n, SEED=n or SEEDS=a..b.
quick test run-tests: export PROPTEST_RNG_SEED ?= 1
# The message of a failed test is sufficient; a backtrace would only hide it.
test run-tests test-series: export RUST_BACKTRACE := 0
FMT := --config-path .ci/rustfmt.toml
NEXTEST := --config-file .ci/nextest.toml
CARGO_DENY := target/venv/bin/cargo-deny

.PHONY: help book build install package image demo quick test build-for-glibc setup-demo setup-book setup-package setup-test setup-container test-container test-series test-seeds test-witnesses test-hosts test-fleet test-sites test-links setup-citus test-citus test-systemd test-install test-large test-upgrade test-consumers test-postgresql-19 setup-statefulset test-statefulset fmt lint doc run-tests generated bench bench-citus bench-pooler bench-at-rest bench-ctl bench-backup recording campaign fuzz clean

help:
	@echo 'make demo              a cluster with three members on this machine, with a live view; without a terminal, a self-test'
	@echo 'make quick             after a small edit: format, unit tests, the CLI and a few seeds, without root or servers'
	@echo 'make test              all checks and tests, as in CI; with DCS=consul (zookeeper, kubernetes, etcd) only the tests of that DCS'
	@echo 'make generated         man pages, completions and other generated files, after a change of the program'
	@echo
	@echo 'make build             the programs, in target/release'
	@echo 'make book              the manual, in target/book'
	@echo 'make install           installs the built programs and the book below PREFIX (/usr/local); DESTDIR is for packages'
	@echo 'make package           a Debian package, an RPM and an archive, in target/package; with GLIBC=2.31 also for Debian 11 and Ubuntu 20.04'
	@echo 'make image             a container image with podman, docker or buildah; IMAGE=name, PG_MAJORS="15 17"'
	@echo
	@echo 'make test-series       the further cases of each series of scenarios: kinds of DCS, versions, repositories, upgrades (needs root)'
	@echo 'make test-seeds        20,000 seeds of the simulator in an optimized build; others with SEEDS=a..b, for two sites PAIRS=a..b'
	@echo 'make test-witnesses    faults of a leader with `fast_failover`, with times (needs root; takes hours, or give ROUNDS=5)'
	@echo 'make test-hosts        init, join, leave and forget on seven hosts in network namespaces, with times (needs root)'
	@echo 'make test-fleet        machines that a script starts and ends, with times; ROUNDS=4 for fewer simultaneous starts (needs root)'
	@echo 'make test-sites        two sites of three hosts, 30 ms apart, with times; ROUNDS=4 for fewer switchovers (needs root)'
	@echo 'make test-links        databases that move in, or have two writers, with times; ROUNDS=1 for fewer lost leaders (needs root)'
	@echo 'make test-citus        Citus clusters with the real extension; PGHERD_TEST_CITUS names the programs of its PostgreSQL (needs root)'
	@echo 'make test-systemd      the package on three hosts with systemd: their life, and emergencies with their repairs (needs root)'
	@echo 'make test-upgrade      major upgrades between all versions, some under load with times, and agents killed at each step'
	@echo 'make test-consumers    a subscriber through 20 failovers under load'
	@echo 'make test-postgresql-19  the scenario of each version, and an upgrade, with the build in Debian experimental'
	@echo 'make test-large        roll, recover and upgrade with 8 GB under load, with times (needs 50 GB in /tmp)'
	@echo 'make test-install      runs the demo after `cargo install --git` of the last commit, and from its package'
	@echo 'make test-container    runs three members from the container image (needs root)'
	@echo 'make test-statefulset  runs a StatefulSet with the controllers and the scheduler of Kubernetes (needs root)'
	@echo
	@echo 'make bench             write outages of pgherd and Patroni; with DCS=consul (zookeeper, kubernetes, etcd, etcd3) on that DCS,'
	@echo '                       with BACKUP=1 those of pgherd with and without a running backup; COMMITS=1: the cost of quorum mode;'
	@echo '                       BUSY=1: those of a server under load, with their parts (takes hours, needs 50 GB in /tmp)'
	@echo 'make bench-citus       what clients of a Citus cluster see with pgherd and Patroni; needs the same as test-citus; ROUNDS=3'
	@echo 'make bench-pooler      transactions of pgbench that fail during 20 switchovers with --pooler'
	@echo 'make bench-at-rest     memory, processor time, DCS and REST requests of pgherd and Patroni'
	@echo 'make bench-ctl         time, memory and DCS reads of pgherdctl and patronictl'
	@echo 'make bench-backup      backup and restore of 10 GB (PGHERD_BENCH_GB) by pgherd, and by hand with pgBackRest'
	@echo 'make fuzz              ten million random inputs for each parser, within FUZZ_SECONDS (3600); FUZZ=yaml: only that parser'
	@echo 'make campaign          random faults in clusters of pgherd and Patroni: lost rows, write outages (needs root, takes long)'
	@echo 'make recording         the picture of a failover in README.md, and a recording of it for asciinema'

# Incremental compilation and line tables would make the first build longer.
demo: setup-demo
	@[ -e target/debug/pgherd ] || echo 'Building pgherd. This takes about 6 minutes on two cores, but only the first time.'
	CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false $(CARGO) build --bins
	./target/debug/pgherd demo $(DEMO)

# For the same reason as above.
test: export CARGO_INCREMENTAL ?= 0
test: export CARGO_PROFILE_DEV_DEBUG ?= false
test: setup-test fmt lint doc run-tests

quick: export SEEDS ?= 0..4
quick: fmt
	$(CARGO) nextest run $(NEXTEST) --profile quick --lib --test programs --test simulator

build: setup-demo
	$(CARGO) build --release --bins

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
	CARGO_ZIGBUILD_PYTHON_PATH=$(CURDIR)/target/zig/bin/python3 target/zig/bin/cargo-zigbuild zigbuild \
	  --release --bins --target $(shell uname -m)-unknown-linux-gnu.$(GLIBC)

image: $(if $(PROGRAMS),,build)
	deploy/container/build

setup-demo:
	@.ci/setup demo

setup-book:
	@.ci/setup book

setup-package:
	@.ci/setup package

setup-test:
	@.ci/setup test

setup-container:
	@.ci/setup container

setup-statefulset:
	@.ci/setup statefulset

$(CARGO_DENY):
	@.ci/setup test

fmt:
	$(CARGO) fmt --check -- $(FMT)

lint: $(CARGO_DENY)
	$(CARGO) clippy --all-targets -- -D warnings
	shellcheck .ci/debian-postgresql .ci/in-memory
	target/venv/bin/cfn-lint deploy/aws/fleet.yml
	$(CARGO_DENY) --locked --log-level error --config .ci/deny.toml check bans licenses sources

doc: book
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --lib --no-deps --document-private-items

run-tests:
	.ci/in-memory $(CARGO) nextest run $(NEXTEST) --profile ci $(if $(DCS),--ignore-default-filter -E 'test(/$(DCS)/)')

# The tests that the profile leaves out.
test-series: setup-test
	$(CARGO) nextest run $(NEXTEST) --profile ci --ignore-default-filter -E 'not default()'

test-container: setup-container $(if $(PROGRAMS),,build)
	$(CARGO) test --test servers -- --ignored --nocapture container::members_run_in_containers

test-seeds: export SEEDS ?= 0..20000
test-seeds: export PAIRS ?= 0..20000
test-seeds: setup-demo
	$(CARGO) test --profile bench --test simulator -- seeds:: two_sites::random::

test-hosts: export PGHERD_TEST_NO_SKIP := 1
test-hosts: setup-test
	$(CARGO) test --test servers -- --ignored --nocapture --test-threads 1 hosts:: --skip fast_failover --skip systemd:: --skip fleet:: --skip citus --skip two_sites

test-fleet: export PGHERD_TEST_NO_SKIP := 1
test-fleet: setup-test
	$(if $(ROUNDS),PGHERD_ROUNDS=$(ROUNDS)) $(CARGO) test --test servers -- --include-ignored --nocapture --test-threads 1 fleet

test-sites: export PGHERD_TEST_NO_SKIP := 1
test-sites: setup-test
	$(if $(ROUNDS),PGHERD_ROUNDS=$(ROUNDS)) $(CARGO) test --test servers -- --include-ignored --nocapture --test-threads 1 two_sites
	$(CARGO) test --test simulator two_sites

test-links: export PGHERD_TEST_NO_SKIP := 1
test-links: setup-test
	$(if $(ROUNDS),PGHERD_ROUNDS=$(ROUNDS)) $(CARGO) test --test servers -- --include-ignored --nocapture --test-threads 1 e2e::links::
	$(CARGO) test --test simulator links::

setup-citus:
	@[ -x "$$PGHERD_TEST_CITUS/pg_config" ] && [ -e "$$("$$PGHERD_TEST_CITUS/pg_config" --pkglibdir)/citus.so" ] || { \
	  echo 'This needs a PostgreSQL with Citus, which the user postgres can read. Name the directory of its programs:'; \
	  echo '  make $(MAKECMDGOALS) PGHERD_TEST_CITUS=/usr/lib/postgresql/17/bin'; exit 1; }
	@.ci/setup test

test-citus: export PGHERD_TEST_NO_SKIP := 1
test-citus: setup-citus
	$(if $(ROUNDS),PGHERD_ROUNDS=$(ROUNDS)) $(CARGO) test --test servers -- --include-ignored --nocapture --test-threads 1 citus --skip citus::benchmark::

test-systemd: export PGHERD_TEST_NO_SKIP := 1
test-systemd: setup-test
	$(CARGO) test --test servers -- --include-ignored --nocapture --test-threads 1 hosts::systemd:: --skip fleet:: --skip citus

test-witnesses: export PGHERD_TEST_NO_SKIP := 1
test-witnesses: setup-test
	$(if $(ROUNDS),PGHERD_ROUNDS=$(ROUNDS)) $(CARGO) test --test servers -- --ignored --nocapture --test-threads 1 hosts::fast_failover::
	$(CARGO) test --test servers -- --ignored --nocapture witnesses::
	$(CARGO) test --test simulator -- --ignored model

test-upgrade: export PGHERD_TEST_NO_SKIP := 1
test-upgrade: setup-test
	$(CARGO) test --test servers -- --ignored --nocapture --test-threads 1 upgrade:: upgrade_members:: upgrade_versions:: --skip postgresql_19

test-consumers: export PGHERD_TEST_NO_SKIP := 1
test-consumers: setup-test
	$(CARGO) test --test servers -- --ignored --nocapture logical_failover::

test-postgresql-19: export PGHERD_TEST_NO_SKIP := 1
test-postgresql-19: setup-test
	.ci/debian-postgresql 19
	$(CARGO) test --test servers -- --ignored --nocapture --test-threads 1 postgresql_19

test-large: export PGHERD_TEST_NO_SKIP := 1
test-large: setup-test
	$(CARGO) test --test servers -- --ignored --nocapture large::

test-install: export PGHERD_TEST_NO_SKIP := 1
test-install: setup-test
	$(CARGO) test --test servers -- --ignored --nocapture the_demo_runs_after_cargo_install

test-statefulset: export PGHERD_TEST_NO_SKIP := 1
test-statefulset: setup-statefulset $(if $(PROGRAMS),,build)
	$(CARGO) test --test servers -- --ignored --nocapture container::a_statefulset_replaces_its_pods

generated:
	UPDATE=1 $(CARGO) nextest run $(NEXTEST) --test programs -E 'test(/^generated::/)'

bench: setup-test
	$(if $(DCS),PGHERD_BENCH_DCS=$(DCS)) $(if $(BACKUP),PGHERD_BENCH_BACKUP=1) $(if $(COMMITS),PGHERD_BENCH_COMMITS=1) \
	  $(if $(BUSY),PGHERD_BENCH_BUSY=1) $(CARGO) bench --bench write_outage

bench-citus: export PGHERD_TEST_NO_SKIP := 1
bench-citus: export PGHERD_TEST_PROGRAMS := $(abspath $(or $(PROGRAMS),target/release))
bench-citus: setup-citus $(if $(PROGRAMS),,build)
	$(if $(ROUNDS),PGHERD_ROUNDS=$(ROUNDS)) $(CARGO) test --test servers -- --ignored --nocapture citus::benchmark::

bench-pooler: setup-test
	PGHERD_TEST_NO_SKIP=1 PGHERD_POOLER_SWITCHOVERS=20 $(CARGO) test --test servers through_haproxy_and_pgbouncer -- --nocapture

bench-at-rest: setup-test
	$(CARGO) bench --bench at_rest

bench-ctl: setup-test
	$(CARGO) build --release --bin pgherdctl
	$(CARGO) bench --profile dev --bench ctl

bench-backup: setup-test
	$(CARGO) bench --bench backup

recording: setup-demo
	$(CARGO) bench --profile dev --bench recording

# Each parser gets a process of its own, because an input may kill it. A parser that does not end is stopped.
fuzz: export FUZZ_SECONDS ?= 3600
fuzz: setup-demo
	@program=$$($(CARGO) test --profile fuzz --lib --no-run 2>&1 | sed -n 's/.*(\(target.*\))/\1/p'); \
	[ -n "$$program" ] || { $(CARGO) test --profile fuzz --lib --no-run; exit 1; }; \
	"$$program" --list | sed -n 's/^\(.*::fuzz_$(FUZZ).*\): test$$/\1/p' | xargs -P "$$(nproc)" -I{} \
	  timeout $$((FUZZ_SECONDS + 60)) nice "$$program" --exact {} --nocapture --quiet || \
	  { echo 'At least one parser has failed: its input is in target/fuzz.'; exit 1; }

campaign: setup-test
	$(CARGO) bench --bench campaign

clean:
	$(CARGO) clean
