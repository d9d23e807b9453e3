# The same targets as on anyone's machine.
name: test
on:
  push: {branches: [main]}
  pull_request:
  schedule: [{cron: "17 3 * * 1"}]  # Mondays
  workflow_dispatch:
permissions: {contents: read}
env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu  # torch without CUDA
  UV_TORCH_BACKEND: cpu
jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: PYTHON=python .ci/run
  windows:  # the portable tests on the installed package, then the quick tests of the library
    runs-on: windows-latest
    timeout-minutes: 60
    steps:
      - run: git config --global core.symlinks false
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: pip install ".[train,peers,export,parquet]" pytest
      - run: pytest -m portable -o pythonpath=tests/support tests/package/test_portable.py tests/package/test_doc_snippets.py
      - run: pip install ".[dev]"
      - run: pytest -n auto -m "not (slow or whole)" tests/dataset tests/inference tests/jobs tests/media tests/models/storage
        env: {OMP_NUM_THREADS: "1"}
  latest-python:  # the portable tests, without the extras `export` and `flow`: ONNX Runtime and h5py have no build for it
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version: "3.15"}
      - run: pip install ".[train,peers,parquet]" pytest
      - run: pytest -m portable -o pythonpath=tests/support tests/package/test_portable.py tests/package/test_doc_snippets.py
  all:  # the slow tests too, with the newest dependencies
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: make test-all PYTHON=python
  lowest:  # the oldest dependencies that pyproject.toml admits
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: make test-lowest PYTHON=python
  docs:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: make docs PYTHON=python
      - uses: actions/upload-artifact@v7
        with: {name: site, path: site}
