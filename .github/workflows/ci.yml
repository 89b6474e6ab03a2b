# Hosted CI runs the commands that contributors run. See CONTRIBUTING.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The gate installs Debian's packages, as root. Tests kill servers, and an init process must reap their children.
    container:
      image: python:3.11-bookworm
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          # Tests upgrade clusters from earlier releases, which they take from the history.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to the runner's user, and git would refuse it to root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: bash .ci/run

  quick:
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04]
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
        include:
          - { system: macos-15, python: "3.13" }
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: pip install tox && tox -e ${{ matrix.python }} --skip-missing-interpreters false

  # Clients, and the unit tests of a machine. Servers don't run there, and neither does tests/conftest.py.
  windows:
    runs-on: windows-2025
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: pip install -e ".[sql]" pytest pytest-xdist
      - run: pytest --noconftest -n 0 tests/portability/test_windows.py
