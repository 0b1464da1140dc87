# .ci/run passes on Debian before every merge; steps of .ci/long, and .ci/release, are run there by hand.
# This workflow, which calls them, has never run, nor has its job `wheels`.  Only actionlint has checked it.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  run:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    container:
      image: python:3.11-bookworm # The scripts install Debian's packages.
      options: --privileged # For the user namespace in which the tests give up root's rights.
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$PWD" && .ci/run

  long:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: python:3.11-bookworm
      # Privileged for network and mount namespaces.  The seeded searches are faster if they fit in shared memory.
      options: --privileged --shm-size=2g
    timeout-minutes: ${{ matrix.minutes }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { minutes: 90, steps: slow }
          - { minutes: 90, steps: host file_system }
          - { minutes: 30, steps: lowest_versions }
          - { minutes: 50, steps: seeds }
          - { minutes: 60, steps: searches }
          - { minutes: 90, steps: oracles foreign_suites soak }
          - { minutes: 45, steps: windows arm64 frozen }
          - { minutes: 90, steps: scenario wagtail }
          - { minutes: 120, steps: mutants }
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The upgrade test installs an earlier release from the history.
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$PWD" && AGAIN=1 .ci/long ${{ matrix.steps }}

  release:
    if: startsWith(github.ref, 'refs/tags/') || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container: python:3.11-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$PWD" && .ci/release
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: dist/*

  wheels: # Compiled, for the other Pythons and platforms.
    if: startsWith(github.ref, 'refs/tags/') || github.event_name == 'workflow_dispatch'
    runs-on: ${{ matrix.os }}
    timeout-minutes: 120 # Each Python compiles the core with -O3.
    strategy:
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    steps:
      - uses: actions/checkout@v7
      - run: pipx run cibuildwheel --output-dir wheelhouse
      - uses: actions/upload-artifact@v7
        with:
          name: wheels-${{ matrix.os }}
          path: wheelhouse/*.whl
