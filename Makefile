# Two commands do everything on any Linux with git, make and Python 3.15 or later: `make demo` and `make test`.
SHELL := /bin/bash
PYTHON_BIN := .venv/bin
# Cells and tests start many processes; without bytecode each would compile the whole product again.
unexport PYTHONDONTWRITEBYTECODE
# With these, modules of other projects would hide the checkout and the locked packages in .venv.
unexport PYTHONPATH PYTHONHOME
# Debian's `su` keeps the user's PATH, which lacks programs such as nft, tune2fs and libvirtd.
ifeq ($(shell id -u),0)
export PATH := $(PATH):/usr/sbin:/sbin
endif

TEST_IMAGES := key-value key-value+treacherous dokuwiki postgresql
IMAGES := $(TEST_IMAGES) key-value+next rubis-mariadb rubis-mariadb+treacherous rubis-mariadb+rounded-bids \
  rubis-postgres fabric-orderer wordpress mediawiki django django-jobs redmine git webdav node soul \
  tests/vm/probe_site tests/vm/unruly_site tests/vm/apache_dav

.PHONY: help setup setup-demo lock compile images deb demo test test-long test-release check lint fast-tests format docs sim model-check fuzz mutants bench bench-null bench-faults bench-recovery chaos power-loss recovery clean

help:  ## List these targets
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 18

setup:  ## Install what the tests need: .venv and, as root, Debian packages; enables no service
	@.ci/setup

setup-demo:  ## Install only what the demo needs on this machine; enables no service
	@.ci/setup --demo

lock:  ## Update packaging/locks from pyproject.toml; make lock UPGRADE="click rich" also upgrades those packages
	@packaging/locks/update $(addprefix --upgrade-package=,$(UPGRADE))

compile: setup  ## Compile the servers' request path with mypyc, if it has changed (a minute or two)
	@$(PYTHON_BIN)/python packaging/compile_server.py

images: setup  ## Build all images that are missing
	@for image in $(IMAGES); do $(PYTHON_BIN)/spare image build "$$image" || exit 1; done

deb: setup  ## Build the Debian package into dist; make deb VERSION=0.2.1 sets another version
	$(PYTHON_BIN)/python packaging/build_deb.py $(if $(VERSION),--version $(VERSION))

demo: setup-demo  ## Serve RUBiS under load from virtual machines, containers or child processes; report in var/demo
	$(PYTHON_BIN)/spare demo

test:  ## Lint, and run the main tests that this machine can run, with real virtual machines and databases
	@.ci/setup --build $(TEST_IMAGES)
	@.ci/test

test-long:  ## Run the longer tests (resumable): more seeds, faults and cells of virtual machines
	@.ci/setup --build $(IMAGES)
	@.ci/test long

test-release:  ## Run the tests for a release (resumable): the soak, stock hosts, first runs and full counts
	@.ci/setup --build $(IMAGES)
	@.ci/test release

check: setup  ## Run lint and fast-tests (two minutes)
	@$(MAKE) --no-print-directory --jobs=2 lint fast-tests

lint: setup  ## Check style, formatting, types and import contracts
	$(PYTHON_BIN)/ruff check .
	$(PYTHON_BIN)/ruff format --check .
	$(PYTHON_BIN)/mypy
	$(PYTHON_BIN)/lint-imports

fast-tests: setup  ## Run the quick tests, which need no virtual machine or database
	$(PYTHON_BIN)/python -m pytest -q -n 2 --dist worksteal --hypothesis-profile=quick --tier check

format: setup  ## Format the code and sort imports
	$(PYTHON_BIN)/ruff check --fix .
	$(PYTHON_BIN)/ruff format .

docs: setup  ## Regenerate the reference pages and build the manual into var/site
	$(PYTHON_BIN)/python -m docs.generate
	NO_MKDOCS_2_WARNING=1 $(PYTHON_BIN)/mkdocs build

SEEDS ?= 2000
sim: setup  ## Simulate whole cells under random faults: make sim SEEDS=2000
	$(PYTHON_BIN)/python -m tests.simulation --seeds $(SEEDS)

model-check: setup  ## Check the Spin models of the protocol rules, each also without its rules
	$(PYTHON_BIN)/python -m tests.models

fuzz: compile  ## Fuzz each parser with 1,000,000 inputs and each live port with 10,000
	$(PYTHON_BIN)/python -m tests.fuzz

mutants: setup  ## Run mutation tests on the cores (up to two hours, resumable); results in var/mutants
	$(PYTHON_BIN)/python -m tests.mutation

bench: compile  ## Compare the cost of a cell with that of the baselines (20 minutes, resumable); report in var/bench/quick
	$(PYTHON_BIN)/spare bench run --profile quick

bench-null: compile  ## Measure the cost of replication alone; report in var/bench/null
	$(PYTHON_BIN)/spare bench null

bench-faults: compile  ## Measure how long clients wait after a fault; report in var/bench/faults
	$(PYTHON_BIN)/spare bench faults

recovery: bench-recovery  ## Same as bench-recovery

bench-recovery: compile  ## Measure the effect of proactive recoveries on clients (resumable); report in var/bench/recovery
	$(PYTHON_BIN)/spare bench recovery

SCHEDULES ?= standard pairs
chaos: compile  ## Inject faults under load (resumable): make chaos SCHEDULES="quick standard pairs"; reports in var/chaos
	for schedule in $(SCHEDULES); do $(PYTHON_BIN)/spare chaos $$schedule --skip-passed --directory var/chaos/$$schedule || exit 1; done

DRIVER ?= libvirt
power-loss: compile  ## Test power cuts of whole cells: make power-loss DRIVER=subprocess; report in var/power-loss
	$(PYTHON_BIN)/python -m tests.power_loss --driver $(DRIVER)

clean:  ## Delete var and the caches; does not stop running cells
	rm -rf var dist replica_manager/_compiled .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
