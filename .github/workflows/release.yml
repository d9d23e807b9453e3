# A release, for a tag such as v0.9.0. Every step is a target of the Makefile; see docs/releasing.md.
name: release
on:
  push: {tags: ["v*"]}
permissions: {contents: read}
concurrency: release
env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu  # torch without CUDA
  PIP_NO_CACHE_DIR: "1"  # the disk is small
  PYTHON: python
jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: make check-release TAG="$GITHUB_REF_NAME"
      - run: make dist
      - run: make test-dist
      - uses: actions/upload-artifact@v7
        with: {name: dist, path: dist}
  checkpoints:  # before the package, whose first users load them
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: make publish-checkpoints GROUP=ours
        env:
          HF_TOKEN: ${{ secrets.HF_TOKEN }}
  package:
    needs: checkpoints
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: actions/download-artifact@v8
        with: {name: dist, path: dist}
      - run: make publish-package
        env:
          TWINE_PASSWORD: ${{ secrets.PYPI_TOKEN }}
  site:
    needs: package
    runs-on: ubuntu-latest
    timeout-minutes: 30
    permissions: {contents: write}  # for the branch gh-pages
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: make publish-site
  authors:  # a job each, to fit the disk; no other job waits for these
    needs: checkpoints
    runs-on: ubuntu-latest
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        group: [midway_vits_bdd100k, midway_vitb_bdd100k, midway_vits_wtvenice]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - run: make test-authors GROUP=${{ matrix.group }}
      - run: make publish-checkpoints GROUP=${{ matrix.group }}
        env:
          HF_TOKEN: ${{ secrets.HF_TOKEN }}
