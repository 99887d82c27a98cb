name: Long tests

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        # Not here: test-large needs 50 GB, and the tests of containers run podman themselves.
        target:
          - test-series
          - test-seeds
          - test-hosts
          - test-fleet
          - test-sites
          - test-systemd
          - test-witnesses ROUNDS=5
          - test-upgrade
          - test-consumers
          - test-postgresql-19
          - test-install
          - campaign PGHERD_CAMPAIGN_FAULTS=150
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: debian:12
      # The tests create namespaces and mount file systems.
      options: --privileged
    steps:
      - run: apt-get update -qq && apt-get install -y -qq --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$PWD"
      - run: make ${{ matrix.target }}
