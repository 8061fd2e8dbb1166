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
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/run

  # The other jobs pin Rust, so that a new lint fails no change. Users have the current release.
  stable:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/run
        with:
          image: rust:bookworm
          steps: versions test first_command all_targets

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/run
        with:
          steps: advisories

  long:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        shards:
          - full_size
          - slow
          - seeds
          - libraries nested
          - toolchains tools
          - dpdk pyspark flink
          - selftests
          - threads
          - kafka parquet
          - tpch
          - unicorn
          - cpython
          - porcupine
          - paging
          - fuzz_sanitized
          - s3
          - ballista
          - publish
          - benches iommu peer_benches
          - features alone
          - platforms msrv
          - outside
          - packages libafl
          - loom sanitizers
          - aarch64
    steps:
      - uses: actions/checkout@v7
        with:
          # The rolling upgrade in `slow` builds earlier commits.
          fetch-depth: 0
      - uses: ./.github/actions/run
        with:
          steps: long ${{ matrix.shards }}
