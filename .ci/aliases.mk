# Further names for selections of tests, which `make help` does not list.

test-citus: FILTER = test(citus)
test-consumers: FILTER = test(logical_failover::)
test-container: FILTER = test(container::members_run_in_containers)
test-fleet: FILTER = test(fleet)
test-hosts: FILTER = test(/^hosts::/) - test(/fast_failover|systemd::|fleet::|citus|two_sites|updates::/)
test-large: FILTER = test(e2e::large::)
test-links: FILTER = test(links::)
test-postgresql-19: FILTER = test(postgresql_19)
test-sites: FILTER = test(two_sites)
test-statefulset: FILTER = test(container::kubernetes::)$(if $(NAME), & test(/$(NAME)/))
test-systemd: FILTER = test(hosts::systemd::) - test(fleet::)
test-updates: FILTER = test(hosts::updates::)
test-upgrade: FILTER = test(e2e::upgrade) - test(postgresql_19)
test-witnesses: FILTER = test(/^(hosts::fast_failover|e2e::witnesses|model)::/)

ALIASES := $(addprefix test-,citus consumers container fleet hosts large links postgresql-19 sites statefulset systemd \
  updates upgrade witnesses)
.PHONY: $(ALIASES) test-series setup-postgresql-19

$(ALIASES): setup-test
	$(ALONE) '$(FILTER)'

test-citus: setup-citus
test-container: setup-container $(if $(PROGRAMS),,build)
test-statefulset: setup-statefulset setup-released $(if $(PROGRAMS),,build)
test-postgresql-19: setup-postgresql-19
test-updates: setup-released

setup-postgresql-19: setup-test
	.ci/debian-postgresql 19

test-series:
	$(MAKE) test-slice SLICES=1
