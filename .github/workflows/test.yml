name: Tests

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    name: make test
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Some tests read tags and earlier commits.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test
        env:
          # On GitHub, Typer would color the help texts, which the tests read as plain text.
          _TYPER_FORCE_DISABLE_TERMINAL: "1"

  platforms:
    name: Platform tests on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-latest]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install -c constraints.txt ".[test]"
      - run: thinwire doctor --warm
      - run: python -m pytest tests/compatibility/golden tests/base/platforms
      - name: Peers, the port and tw.connect
        # The listener's stories need a fork server.
        run: >-
          python -m pytest tests/transport/peers tests/transport/listener tests/sync/connect
          --ignore tests/transport/listener/test_listener_stories.py -m "not exhaustive"
