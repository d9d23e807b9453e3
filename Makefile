# Every target makes what it needs from Python 3.14+ and make alone.
# The tests need the version in .python-version, because ONNX Runtime and h5py have no build for a later one.
PYTHON ?= $(shell command -v python$$(cat .python-version) || echo python3)
# One process per core, as far as the memory allows (tests/conftest.py); JOBS=2 sets their number. Reordering by the
# number of tests would put the longest files last, where the other processes wait.
JOBS ?= auto
PYTEST_ARGS ?= -q -n $(JOBS) --dist loadfile --no-loadscope-reorder --durations 20
# Where a test asks for more threads, they must not spin while another process has their core.
TEST_ENV := OMP_NUM_THREADS=1 OMP_WAIT_POLICY=PASSIVE
# With glibc, huge pages avoid many of the page faults that loading networks causes.
TEST_ENV += GLIBC_TUNABLES=glibc.malloc.hugetlb=1
# Without cached bytecode, each of the many processes that tests start would compile torch and the package again.
TEST_ENV += PYTHONDONTWRITEBYTECODE=
# Some tests call make themselves, and must not inherit the options of this one.
TEST_ENV += MAKEFLAGS=
# Marks of tests that `make test` does without; pyproject.toml says what they mean.
LEAVE_OUT ?= slow or whole
# Each leans on another dependency: timm, transformers, onnx, typer, submitit, datasets, huggingface_hub, fabric.
LOWEST_TESTS ?= tests/models/encoders/test_frozen.py tests/models/auto/test_auto_classes.py tests/models/test_network_tracing.py \
  tests/cli/test_commands_spelling.py tests/training/runs/test_submit.py \
  tests/training/data/shards/test_source_hugging_face.py tests/hub/test_repository.py tests/training/engine/test_step.py
VENV := .venv
LOWEST := .venv-lowest
BIN := $(VENV)/bin
INSTALL ?= $(BIN)/python -m pip install --quiet --disable-pip-version-check
DEMO := $(VENV)/.demo
READY := $(VENV)/.ready
# `READY=` uses the environment of BIN as it is.
TRAIN := $(READY:.ready=.train)
# For releases: an environment with only the tools that build and upload, and one with only the wheel.
TOOLS := .venv-tools
WHEEL := .venv-wheel
# Only from the command line: some shells export a GROUP.
GROUP :=
MKDOCS = NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs

.PHONY: demo common-tests test pytest test-all test-lowest bench docs lint wheel clean
.PHONY: configure check-release dist test-dist test-authors publish-checkpoints publish-package publish-site

define CREATE_VENV
$(PYTHON) -c 'import sys; assert sys.version_info >= (3, 14), f"Python 3.14 or newer is needed, this is {sys.version}"'
test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
endef

$(DEMO): pyproject.toml
	$(CREATE_VENV)
	$(INSTALL) -e .
	touch $@

$(TRAIN): $(DEMO)
	$(INSTALL) --no-compile -e '.[train]'
	touch $@

# The tests import little of what is installed, and Python compiles that on first use.
# Datumaro reads our COCO files in a test. Its own bounds would downgrade OpenCV and pandas, so `dev` has what it imports.
$(READY): pyproject.toml
	$(CREATE_VENV)
	$(INSTALL) --no-compile -e '.[dev]'
	$(INSTALL) --no-compile --no-deps datumaro==1.13.15
	touch $(DEMO) $(TRAIN) $@

demo: $(DEMO)  ## what the network makes of the sample clip: midway-demo/index.html
	$(BIN)/midway-hub demo --out midway-demo

# transformers' own tests, from its source archive. If that cannot be fetched, those that need it are skipped.
common-tests: $(READY)
	-$(BIN)/python tests/support/common_tests.py

# mypy takes a minute on one core if it has no cache, so it runs beside the tests.
test: $(READY)  ## lint, types, and every test that is done in a moment
	$(MAKE) --no-print-directory --jobs 2 lint pytest

pytest: common-tests
	$(TEST_ENV) $(BIN)/python -m pytest -m 'not ($(LEAVE_OUT))' $(PYTEST_ARGS)

test-all: lint common-tests  ## everything
	$(TEST_ENV) $(BIN)/python -m pytest $(PYTEST_ARGS)

test-lowest:  ## a part of the tests with the oldest dependencies that pyproject.toml admits, in .venv-lowest
	test -x $(LOWEST)/bin/python || $(PYTHON) -m venv $(LOWEST)
	$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check uv
	$(LOWEST)/bin/uv pip install --quiet --python $(LOWEST) --resolution lowest-direct \
	  -e '.[train,flow,parquet,slurm,tensorboard,export,remote]' 'pytest>=9'
	$(TEST_ENV) $(LOWEST)/bin/python -m pytest -q -m 'not (slow or whole)' $(LOWEST_TESTS)

bench: $(READY)  ## speed beside peers, into benchmarks/results/machines; AGAINST=REV adds an earlier build
	$(BIN)/python benchmarks/speed/everything.py $(if $(AGAINST),--against $(AGAINST))

docs: $(READY)  ## the site, in site/: open site/index.html
	$(MKDOCS) build --strict -f docs/site/mkdocs.yml

lint: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

# Releases: docs/releasing.md

$(TOOLS)/.ready:
	$(PYTHON) -m venv $(TOOLS)
	$(TOOLS)/bin/python -m pip install --quiet --disable-pip-version-check build twine
	touch $@

configure:  ## REPOSITORY=OWNER/NAME ORGANISATION=NAME: write these into the code and the manual
	$(PYTHON) .ci/release.py configure '$(REPOSITORY)' '$(ORGANISATION)'

check-release:  ## TAG=vX.Y.Z: say what is not ready for that release
	$(PYTHON) .ci/release.py check '$(TAG)'

dist: $(TOOLS)/.ready  ## dist/: the sdist, and the wheel that is built from it
	rm -rf dist
	$(TOOLS)/bin/python -m build
	$(TOOLS)/bin/twine check --strict dist/*

wheel: dist

test-dist:  ## the portable tests, on the wheel of dist/ in a new environment
	$(PYTHON) -m venv --clear $(WHEEL)
	$(WHEEL)/bin/python -m pip install --quiet --disable-pip-version-check "$$(ls dist/*.whl)[train,peers,export,parquet]" pytest
	$(WHEEL)/bin/pytest -q -m portable -o pythonpath=tests/support \
	  tests/package/test_portable.py tests/package/test_doc_snippets.py

# In a cache of its own: publishing would prefer these conversions to weights that are released already.
test-authors: $(DEMO)  ## download the authors' own files, and check that they load and predict motion
	for name in $(or $(GROUP),midway_vits midway_vitb midway_vits_wt); do \
	  MIDWAY_HUB_ORGANISATION= $(BIN)/midway-hub verify $$name --motion --cache-dir build/authors || exit 1; \
	  rm -rf build/authors; done

publish-checkpoints: $(TRAIN)  ## needs HF_TOKEN; GROUP=NAME does one job of the workflow; COCO=FOLDER names a local copy of COCO
	$(BIN)/python .ci/release.py publish-checkpoints $(if $(GROUP),--group '$(GROUP)') -- $(if $(COCO),--coco '$(COCO)')

publish-package: $(TOOLS)/.ready  ## needs TWINE_PASSWORD
	$(TOOLS)/bin/twine upload --non-interactive --username __token__ dist/*

publish-site: $(READY)  ## push the site to the branch gh-pages of origin
	$(MKDOCS) gh-deploy --force --strict -f docs/site/mkdocs.yml

clean:
	rm -rf build dist site *.egg-info midway-demo .mypy_cache .pytest_cache .ruff_cache
