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
        # The whole second tier in four parts, and what a release needs apart from Citus, podman and 50 GB.
        target:
          - test-slice SLICES=4 SLICE=1
          - test-slice SLICES=4 SLICE=2
          - test-slice SLICES=4 SLICE=3
          - test-slice SLICES=4 SLICE=4
          - test-newest
          - test-seeds
          - test-upgrade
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
