# Two commands do everything on a fresh Debian 12 (root, git, make): `make demo` and `make test`.
SHELL := /bin/bash
PYTHON_BIN := .venv/bin
# Cells and tests start many processes; without bytecode each would compile the whole product again.
unexport PYTHONDONTWRITEBYTECODE

TEST_IMAGES := key-value key-value+treacherous rubis-mariadb dokuwiki tests/vm/probe_site
IMAGES := $(TEST_IMAGES) key-value+next rubis-mariadb+treacherous rubis-mariadb+rounded-bids rubis-postgres \
  wordpress mediawiki django
build_images = for image in $(1); do $(PYTHON_BIN)/spare image build "$$image" || exit 1; done

.PHONY: help setup images demo test test-long check lint fast-tests format sim fuzz mutants bench bench-null bench-faults bench-recovery bench-agreement chaos power-loss recovery replay clean

help:  ## Say what the commands do
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 18

setup:  ## Install Debian packages and the virtual environment .venv
	@.ci/setup

images: setup  ## Build every image of virtual machines that is not there yet
	@$(call build_images,$(IMAGES))

demo: setup  ## Serve RUBiS from a one-machine cell of real virtual machines, under load; report in var/demo
	$(PYTHON_BIN)/spare demo

test: setup  ## Lint and tests of every feature: real virtual machines, databases, namespaces, simulation
	@$(call build_images,$(TEST_IMAGES))
	@.ci/test

test-long: images  ## The tests that make test leaves out: more seeds, more faults, more cells of virtual machines
	@.ci/test long

check: setup  ## Lint, types, import contracts and fast tests (two minutes)
	@$(MAKE) --no-print-directory --jobs=2 lint fast-tests

lint: setup  ## Of check: lint, format, types, import contracts
	$(PYTHON_BIN)/ruff check .
	$(PYTHON_BIN)/ruff format --check .
	$(PYTHON_BIN)/mypy
	$(PYTHON_BIN)/lint-imports

fast-tests: setup  ## Of check: the tests that need no machine, no database and no seconds
	$(PYTHON_BIN)/python -m pytest -q -n 3 --dist worksteal -m "not vm and not netns and not disk and not db and not browser and not slow and not long"

format: setup  ## Format and sort imports
	$(PYTHON_BIN)/ruff check --fix .
	$(PYTHON_BIN)/ruff format .

SEEDS ?= 2000
sim: setup  ## Simulate the whole cell: make sim SEEDS=2000
	$(PYTHON_BIN)/python -m tests.simulation --seeds $(SEEDS)

fuzz: setup  ## 1,000,000 mutations per parser and 10,000 over each live port
	$(PYTHON_BIN)/python -m tests.fuzz

mutants: setup  ## Mutation testing of the cores, up to two hours, resumable; results in var/mutants
	$(PYTHON_BIN)/python -m tests.mutation

bench: setup  ## The evaluation of the thesis, 20 minutes, resumable; figures and pictures in var/bench/quick
	$(PYTHON_BIN)/spare bench run --profile quick

bench-null: setup  ## Cost of replication alone; report in var/bench/null
	$(PYTHON_BIN)/spare bench null

bench-faults: setup  ## How long clients wait when something fails; report and pictures in var/bench/faults
	$(PYTHON_BIN)/spare bench faults

recovery: bench-recovery  ## The same as bench-recovery

bench-recovery: setup  ## What clients notice of proactive recoveries, resumable; report and pictures in var/bench/recovery
	$(PYTHON_BIN)/spare bench recovery

bench-agreement: setup  ## The agreement stage alone beside etcd and PySyncObj, half an hour, resumable; report and figures in var/bench/agreement
	$(PYTHON_BIN)/spare bench agreement

SCHEDULES ?= standard pairs
chaos: setup  ## Faults under load on real virtual machines, resumable: make chaos SCHEDULES="quick standard pairs"; reports in var/chaos
	for schedule in $(SCHEDULES); do $(PYTHON_BIN)/spare chaos $$schedule --skip-passed --directory var/chaos/$$schedule || exit 1; done

DRIVER ?= libvirt
power-loss: setup  ## Power cuts of whole cells: make power-loss DRIVER=subprocess; report in var/power-loss
	$(PYTHON_BIN)/python -m tests.power_loss --driver $(DRIVER)

replay: setup  ## Record 5,000 requests live from virtual machines, execute them again in a fresh one; report in var/replay
	$(PYTHON_BIN)/python -m benchmarks.machine_replay

clean:  ## Remove what was built; running cells stay
	rm -rf var .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
