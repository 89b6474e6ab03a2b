# The full tier, which has every test. See CONTRIBUTING.md.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The container and the checkout are those of the gate. ci.yml has the reasons.
    container:
      image: python:3.11-bookworm
      options: --init --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: bash .ci/run full

  # The job above runs inside a container, which has no engine, so it skips this test.
  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      # Fail instead of skipping, if the runner's Docker doesn't answer.
      TXRAFT_TEST_NEEDS_DOCKER: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: pip install '.[test]'
      - run: pytest -n 0 tests/process/manual/test_compose.py
