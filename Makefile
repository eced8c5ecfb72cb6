# Every target sets itself up: a fresh machine needs only Python >= 3.14 with venv.
PYTHON ?= python3
VENV   := .venv
BIN    := $(VENV)/bin
ARGS   ?=
TEST_SEED ?= 0
PYTHONHASHSEED ?= $(TEST_SEED)
SEEDED := env TEST_SEED=$(TEST_SEED) PYTHONHASHSEED=$(PYTHONHASHSEED)
PYTEST := $(SEEDED) $(BIN)/python -m pytest
CHECK_VERSION := -c 'import sys; sys.exit(sys.version_info < (3, 14) and "%s is Python %s. Run make with PYTHON=python3.14 or newer, and without an older $(VENV)." % (sys.executable, sys.version.split()[0]))'
PIP := $(BIN)/python $(CHECK_VERSION) && $(BIN)/python -m pip install --quiet --disable-pip-version-check
INSTALL := $(PIP) --editable
ALL_EXTRAS := '.[server,cli,asgi]'
FETCH_NPM := .ci/fetch-npm-file.sh $(VENV)
# `pip install .` replaces the editable install with a copy, and later edits would then have no effect.
IMPORTS_A_COPY := $(BIN)/python -I -c 'import importlib.util, os, sys; kit = importlib.util.find_spec("shard_coordinator"); \
  sys.exit(not kit or os.path.samefile(kit.submodule_search_locations[0], "client/shard_coordinator"))'
KEEP_EDITABLE := $(BIN)/python $(CHECK_VERSION) && if $(IMPORTS_A_COPY); then \
  echo "$(VENV) has another copy of the project. Replacing it with an editable install of this folder." >&2; $(INSTALL) .; fi
# $(call environment,FOLDER) creates an environment apart from .venv, and installs the requirements that follow it.
environment = { test -x $(1)/bin/uv || { $(PYTHON) -m venv $(1) && $(1)/bin/python -m pip install --quiet --disable-pip-version-check uv; }; } \
  && $(1)/bin/uv pip install --quiet --python $(1) --editable

# Tests start hundreds of interpreters. Without cached bytecode each one compiles the project again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup setup-extras demo cluster smoke test test-long test-slow test-all test-compat test-wheel test-python test-installed test-recipes lint lint-js types format browser docs bench fuzz lock audit cover rewrite

help: ## show this help
	@awk -F ':.*## ' '/^[a-z%-]+:.*## /{printf "  make %-14s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(VENV)/.done ## create .venv and install the development dependencies
	@$(KEEP_EDITABLE)

$(BIN)/python:
	@$(PYTHON) $(CHECK_VERSION)
	@$(PYTHON) -m venv $(VENV)

$(VENV)/.done: pyproject.toml | $(BIN)/python
	@echo "Installing the development packages into $(VENV)" >&2
	@$(INSTALL) $(ALL_EXTRAS) --group dev
	@touch $@

setup-extras: setup ## also install the solver and the fuzzers, whose tests are otherwise skipped
	@$(PIP) --group bench --group fuzz

$(BIN)/shard-coordinator: | $(BIN)/python
	@echo "Installing the server and shardctl into $(VENV)" >&2
	@$(INSTALL) '.[server,cli,calls]'

demo: $(BIN)/shard-coordinator ## run three nodes and eight executors through balancing, a scale-out, a drain and crashes (ARGS="--seconds N --json")
	@$(KEEP_EDITABLE)
	@$(BIN)/shard-coordinator demo $(ARGS)

cluster: $(BIN)/shard-coordinator ## run three nodes on 127.0.0.1:7070, :7170 and :7270 until Ctrl-C
	@$(KEEP_EDITABLE)
	@PATH="$(CURDIR)/$(BIN):$$PATH" exec sh configs/cluster.sh

smoke: setup ## in about a minute, run the scenarios and the quick tests of the safety rules
	@$(BIN)/python -m tests.smoke $(ARGS)

test: setup ## run the quick tests (ARGS="tests/core -k name" selects tests, ARGS="-n 0" uses one process)
	@$(PYTEST) -m "not slow and not long and not heavy" --numprocesses auto --dist loadfile $(ARGS) || { status=$$?; \
	test $$status != 5 || echo "No quick test was selected. To include heavy, long and slow ones, run $(BIN)/pytest with the same arguments." >&2; \
	exit $$status; }

test-long: setup ## run the long tests: clusters of real processes, simulations and examples
	@$(PYTEST) -m "long and not slow" --numprocesses 2 --dist loadfile $(ARGS)

# `test-compat` runs the slow tests of these folders, which start database servers.
SQL_FOLDERS := client/fencing client/stored/database

test-slow: setup ## run the longest fault tests and all fleet scenarios (ARGS="--part 3/8" runs an eighth)
	@$(PYTEST) -m slow --numprocesses 2 $(addprefix --ignore=tests/,compat $(SQL_FOLDERS) browser installed recipes) $(ARGS)

gate-%: setup ## run a stage of .ci/run: heavy, ownership, growth, databases, processes or upgrade
	@$(SEEDED) $(BIN)/python -m tests.gate $* $(ARGS)

# A part of `test-all` is a target, or the slow tests of one folder. It leaves a file when it passes.
SLOW_FOLDERS := client core fleet planted system
PARTS ?= lint lint-js types cover test gate-heavy test-long test-compat test-wheel test-python browser docs fuzz \
  test-recipes test-installed $(addprefix slow-,$(SLOW_FOLDERS) rest)
PASSED := build/passed/$(shell { git rev-parse HEAD && git diff HEAD; } 2>/dev/null | cksum | cut -d ' ' -f 1)

test-all: setup-extras ## run every check, except those that have passed on this source (PARTS="docs slow-fleet" selects some)
	@FAIL_ON_SKIP=1 $(MAKE) --no-print-directory --keep-going $(addprefix $(PASSED)/,$(PARTS)); status=$$?; \
	for part in $(PARTS); do test -e $(PASSED)/$$part && echo "passed  $$part" || echo "FAILED  $$part"; done; \
	exit $$status

# Only this part gets the newest Python. atheris has no build for it.
$(PASSED)/test-python:
	@$(MAKE) test-python PYTHON="$(or $(NEWEST_PYTHON),$(PYTHON))"
	@mkdir -p $(@D) && touch $@

$(PASSED)/slow-rest:
	@$(MAKE) test-slow ARGS="$(addprefix --ignore=tests/,$(SLOW_FOLDERS)) $(ARGS)"
	@mkdir -p $(@D) && touch $@

$(PASSED)/slow-%:
	@$(MAKE) test-slow ARGS="tests/$* $(ARGS)"
	@mkdir -p $(@D) && touch $@

$(PASSED)/%:
	@$(MAKE) $*
	@mkdir -p $(@D) && touch $@

BANK_TESTS := $(foreach name,calls deletions gates messages states,tests/client/once/test_$(name).py)
test-compat: setup ## test the rolling upgrade, fencing and `once` on SQL servers, and the API without its fast path
	@$(PYTEST) -m slow tests/compat $(addprefix tests/,$(SQL_FOLDERS)) --numprocesses 2 --dist loadfile
	@for kind in postgresql mariadb; do $(PYTEST) -m "not slow" $(BANK_TESTS) --bank-on $$kind || exit 1; done
	@$(PYTEST) -m "not slow" tests/api --public-aiohttp --numprocesses auto --dist loadfile

test-wheel: setup ## install and run the wheel with the lowest and highest allowed dependency versions
	@$(BIN)/python -m tests.wheel

test-python: FOLDER = build/python$(shell $(PYTHON) -c 'import sysconfig; print(sysconfig.get_python_version())')
test-python: ## run the kit's quick and heavy tests on another Python (PYTHON=python3.15; ARGS="-m 'not slow'" adds the long ones)
	@$(call environment,$(FOLDER)) $(ALL_EXTRAS) --group dev
	@$(FOLDER)/bin/python -m pytest -o 'testpaths=tests/client tests/asgi' -m "not slow and not long" --numprocesses auto --dist loadfile $(ARGS)

test-installed: setup ## run the deployments under systemd, Docker and Podman (needs root, debootstrap, systemd-container and micromamba)
	@$(PYTEST) tests/installed $(ARGS)

# Chainlit needs an older mcp and OpenTelemetry than the other recipes.
# Status 5 means that ARGS selected no test.
CHAINLIT_TESTS := $(foreach name,keeps_its_count breaks_without_the_middleware,'tests/recipes/test_frameworks.py::test_a_session_$(name)[Chainlit]')
test-recipes: ## run docs/web/recipes.md with the real libraries and their clients (needs chromium)
	@$(call environment,build/recipes) $(ALL_EXTRAS) --group dev --group recipes
	@for file in tests/recipes/older/*.txt; do build/recipes/bin/uv pip install --quiet --python build/recipes \
	  --target build/recipes/older/$$(basename $$file .txt) --requirement $$file || exit 1; done
	@$(call environment,build/chainlit) $(ALL_EXTRAS) --group dev --group browser chainlit --overrides tests/recipes/chainlit.txt
	@build/recipes/bin/python -m pytest tests/recipes $(addprefix --deselect=,$(CHAINLIT_TESTS)) $(ARGS) || test $$? = 5
	@build/chainlit/bin/python -m pytest $(CHAINLIT_TESTS) $(ARGS) || test $$? = 5

lint: setup ## check lint rules and formatting with ruff
	@$(BIN)/ruff check . && $(BIN)/ruff format --check .

lint-js: ## check the dashboard's JavaScript with ESLint (needs npm)
	@mkdir -p build/eslint && cp tests/dashboard/package*.json tests/dashboard/eslint.config.mjs build/eslint
	@npm ci --silent --no-audit --no-fund --ignore-scripts --prefix build/eslint
	@build/eslint/node_modules/.bin/eslint --config build/eslint/eslint.config.mjs coordinator/dashboard/assets

types: setup ## check types with mypy, and the import rules between layers
	@$(BIN)/mypy && $(BIN)/lint-imports

format: setup ## format the code and apply ruff's fixes
	@$(BIN)/ruff check --fix-only --quiet . ; $(BIN)/ruff format .

browser: setup ## test the dashboard, cookies and CORS, and write screenshots/ (needs chromium; accessibility checks need npm)
	@$(PIP) --group browser
	@$(FETCH_NPM) axe-core@4.14.2 axe.min.js || echo "npm could not fetch axe-core, so accessibility is not checked." >&2
	@$(PYTEST) tests/browser --screenshots screenshots $$(test -e $(VENV)/package/axe.min.js && echo --axe $(VENV)/package/axe.min.js) $(ARGS)

docs: setup ## build the manual as a searchable site in build/site (ARGS=serve shows it; diagrams need npm)
	@$(PIP) --group docs
	@$(FETCH_NPM) @mermaid-js/tiny@12.4.0 dist/mermaid.tiny.js || echo "npm could not fetch Mermaid, so diagrams are shown as text." >&2
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs $(or $(ARGS),build) --config-file docs/site/mkdocs.yml

bench: setup ## run the benchmarks (two to three hours) and update bench/README.md (ARGS=--quick: small sizes)
	@$(PIP) --group bench
	@$(BIN)/python -m bench all $(ARGS)

fuzz: setup ## run coverage-guided fuzzing for five minutes (ARGS="--seconds N --only NAME --json")
	@$(PIP) --group fuzz
	@$(BIN)/python -m tests.fuzz $(ARGS)

lock: setup ## write the server's pinned dependencies and their hashes to configs/requirements.lock
	@$(PIP) --group audit
	@$(BIN)/uv pip compile --quiet --no-header --universal --generate-hashes --python-version 3.14 --index-url https://pypi.org/simple \
	  --extra server --extra cli --output-file configs/requirements.lock pyproject.toml $(ARGS)

audit: setup ## run security lint rules, and check the lock file against pyproject.toml and known vulnerabilities (uses pypi.org)
	@$(PIP) --group audit
	@$(BIN)/ruff check . # includes the security rules (S)
	@$(BIN)/python -m tests.supply check
	@$(BIN)/pip-audit --strict --require-hashes --disable-pip --requirement configs/requirements.lock $(ARGS)

cover: setup ## run the core tests and require 100% branch coverage
	@$(BIN)/coverage run --source=coordinator/core -m pytest -q -m "not slow" --timeout 300 tests/core
	@$(BIN)/coverage report --fail-under=100

rewrite: setup ## regenerate the traces in tests/scenarios and the reference pages; review the diff
	@REWRITE=1 $(PYTEST) -q tests/scenarios tests/metrics/test_reference.py tests/metrics/test_conditions.py tests/docs/test_api.py tests/docs/test_configuration.py tests/docs/test_cli.py tests/client/cli/test_operations_page.py
