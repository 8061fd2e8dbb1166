name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The system tests use Debian 12's packages, and create namespaces and tap devices.
    container: &debian
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - &prepare
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
      - run: .ci/run

  long:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container: *debian
    strategy:
      fail-fast: false
      matrix:
        shards:
          - slow seeds
          - libraries nested
          - toolchains tools
          - dpdk pyspark flink
          - selftests
          - threads
          - kafka parquet
          - tpch
          - unicorn
          - cpython
          - fuzz_sanitized
          - s3
          - ballista
          - semver publish
          - benches iommu peer_benches
          - features alone
          - platforms msrv
          - outside
          - packages libafl
          - loom sanitizers
          - aarch64
    steps:
      - uses: actions/checkout@v4
        with:
          # `semver`, and the rolling upgrade in `slow`, build earlier commits.
          fetch-depth: 0
      - *prepare
      - if: matrix.shards == 's3'
        uses: mamba-org/setup-micromamba@v2
      - run: .ci/run long ${{ matrix.shards }}
