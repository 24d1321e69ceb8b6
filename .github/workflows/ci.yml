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
  test:
    name: All checks on Linux
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade test takes the last release from the history.
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      # This runs `make test` and `make test-slow`, which installs everything else and uses the runner's browser. Some
      # slow tests need root, because they act as a second user or create network namespaces.
      - name: Run every check
        run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=${LD_LIBRARY_PATH:-}" .ci/run

  windows:
    name: Smoke tests on Windows
    runs-on: windows-2025
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m venv env
      - run: env\Scripts\python -m pip install ".[test]"
      - run: env\Scripts\pytest tests/windows
        env:
          PYTHONSAFEPATH: "1" # Children must import the installed package too.
