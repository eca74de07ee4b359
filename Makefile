# The commands for working on drlctl. Run `make` to list them, and start with `make demo` or `make test`.
# You need only Python and make: a target creates .venv if it is missing, and updates it when the dependencies change.
# The text after `##` is a target's line in that list.

# ONNX Runtime has no build for a newer Python than that of .python-version.
PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= python$(PYTHON_VERSION)
SEEDS ?= 20
LOWEST_EXTRAS ?= report
LOWEST_TESTS := tests/test_platforms.py tests/runtime/storage/test_files.py tests/runtime/keys tests/runtime/transport
VENV := .venv
BIN := $(VENV)/bin
# Empty files whose dates record the last installation. The demo needs fewer packages, so it has its own.
STAMP := $(VENV)/.installed
DEMO_STAMP := $(VENV)/.installed-demo
# drlctl/runtime and its three siblings are symbolic links to the top-level folders. A zip archive turns them into
# text files, so a missing link triggers the installation, which restores it.
MISSING_LINKS := $(foreach name,agents envs experiments runtime,$(if $(wildcard drlctl/$(name)/__init__.py),,link-$(name)))

# One thread per process: two processes with two threads each on two cores are several times slower than with one each.
export OMP_NUM_THREADS ?= 1

.DEFAULT_GOAL := help
.PHONY: help demo test long quick pages soak providers servers mac arm cluster lowest newest lock kept scorecard check bench docs clean install test-model

help:  ## show this
	@sed -n 's/^\([a-z]*\):.*## \(.*\)/  make \1\t\2/p' $(MAKEFILE_LIST) | expand -t 16
	@echo
	@echo "Options: PYTHON=/path/to/python picks the interpreter for .venv; ARGS='--quick' is passed on to demo, test and bench."

demo: $(DEMO_STAMP)  ## the main job: train an agent, compare it with the baselines, and deploy it on live nodes
	@echo "== drlctl demo $(ARGS)"
	@# Allow Python to cache bytecode. Otherwise, each process of the demo would compile torch again.
	@PYTHONDONTWRITEBYTECODE= $(BIN)/drlctl demo $(ARGS)

test: $(STAMP)  ## all tests but the long ones
	@echo "== pytest $(ARGS)"
	@# Compile the bytecode once. The tests start hundreds of processes, which may not be allowed to cache it.
	@$(BIN)/python -m compileall -q drlctl agents envs experiments runtime
	@# Live tests wait for their nodes, so three processes share two cores.
	@$(BIN)/python -m pytest -n 3 -m "not long" $(ARGS)

long: $(STAMP)  ## the other tests: whole tasks on live sites, the README's commands, trainings, and more random cases
	@echo "== pytest with the long tests $(ARGS)"
	@$(BIN)/python -m pytest -n 3 -m long $(ARGS)

quick: $(STAMP)  ## the tests that are neither slow nor live, with fewer random examples; about a minute
	@echo "== pytest without slow and live tests $(ARGS)"
	@DRLCTL_SEEDS=0.05 $(BIN)/python -m pytest -n 2 -m "not slow" --hypothesis-profile=quick --durations=20 --durations-min=1 $(ARGS)

pages: $(STAMP)  ## the commands of the documentation, and the benchmarks, at a tiny size
	@echo "== the commands of all pages"
	@DRLCTL_PAGES=all $(BIN)/python -m pytest tests/test_pages.py tests/benchmarks/test_smoke.py $(ARGS)

soak: $(STAMP)  ## the randomised tests of messages and faults, with SEEDS=20 times as many seeds
	@echo "== the tests of faults, with $(SEEDS) times the seeds"
	@DRLCTL_SEEDS=$(SEEDS) $(BIN)/python -m pytest -n 2 tests/runtime/faults tests/drlctl/site/test_any_order.py $(ARGS)

providers: test-model  ## the tests of execution providers, with OpenVINO on an emulated Intel CPU; needs QEMU
	@echo "== pytest with OpenVINO $(ARGS)"
	@scripts/intel.sh
	@$(BIN)/python-intel -m pytest tests/conformance/test_providers.py $(ARGS)

servers: $(STAMP)  ## install Triton, without which its tests are skipped; DRLCTL_TEST_SERVERS names another folder than .venv/servers
	@echo "== installing Triton"
	@scripts/servers.sh $(BIN)

mac: $(STAMP)  ## the tests of sites in an imitation of macOS, which hides what only Linux has
	@echo "== pytest without the facilities of Linux $(ARGS)"
	@PYTHONPATH=$(CURDIR)/tests/without_linux $(BIN)/python -m pytest tests/drlctl/site tests/drlctl/operate $(ARGS)

arm: $(STAMP)  ## join an emulated aarch64 device to an edge on this host, and compare the responses; needs QEMU and micromamba
	@echo "== installing the emulated device"
	@scripts/arm.sh
	@DRLCTL_TEST_ARM=$(CURDIR)/$(VENV)/arm/python $(BIN)/python -m pytest --capture=no tests/test_arm.py

cluster: $(STAMP)  ## the Kubernetes manifests on a real cluster with four nodes; needs root, Debian 12 with cgroup v1, and micromamba
	@echo "== pytest beside a Kubernetes cluster"
	@# Pods cannot write to this folder, so each would compile drlctl again.
	@$(BIN)/python -m compileall -q drlctl agents envs experiments runtime
	@scripts/cluster.sh $(BIN) $(BIN)/python -m pytest --capture=no tests/test_kubernetes.py $(ARGS)

lowest: test-model  ## some tests on the last commit, installed from a zip archive with the lowest declared versions, without torch
	@echo "== pytest with the lowest declared versions"
	@scripts/lowest.sh $(LOWEST_EXTRAS) $(or $(ARGS),$(LOWEST_TESTS))

newest: $(STAMP)  ## requests to the last commit, installed as a wheel and from a git URL with the newest allowed versions, without torch
	@echo "== installations with the newest allowed versions"
	@scripts/newest.sh

lock: $(STAMP)  ## write constraints.txt for the ranges in pyproject.toml; ARGS=--upgrade takes the newest versions, except of torch
	@{ grep '^torch==' constraints.txt; echo 'onnxruntime-ep-openvino; sys_platform == "linux" and platform_machine == "x86_64"'; } | \
	  $(BIN)/uv pip compile --quiet --universal --python-version $(PYTHON_VERSION) --all-extras --no-annotate --custom-compile-command 'make lock' \
	  --output-file constraints.txt $(ARGS) pyproject.toml -

kept: $(STAMP)  ## write this version's messages, model folder, bundle, profile, settings and site into tests/kept, for the tests of later versions
	@$(BIN)/python -m tests.kept

scorecard: $(STAMP)  ## rewrite tests/scorecard/scores.txt, and print how behaviour has changed
	@$(BIN)/python -m tests.scorecard

check: $(STAMP)  ## check the format, lint rules, complexity, types and import rules
	@echo "== ruff format"
	@$(BIN)/ruff format --check --quiet .
	@echo "== ruff check"
	@$(BIN)/ruff check .
	@echo "== complexipy"
	@$(BIN)/complexipy
	@echo "== mypy"
	@$(BIN)/mypy
	@echo "== lint-imports"
	@$(BIN)/lint-imports

bench: $(STAMP)  ## overhead, daemon and sim_speed, as ratios measured in one run; ARGS=--help lists the others
	@echo "== benchmarks $(ARGS)"
	@$(BIN)/python -m benchmarks $(ARGS)

docs: $(STAMP)  ## the documentation site, in docs/_build/index.html; the first time installs Sphinx
	@$(BIN)/python -c 'import furo, myst_parser' 2>/dev/null || \
	  $(BIN)/python scripts/install.py --editable docs
	@echo "== docs.generate"
	@$(BIN)/python -m docs.generate
	@echo "== sphinx-build"
	@$(BIN)/python -m sphinx --fail-on-warning --keep-going --quiet docs docs/_build
	@echo "open docs/_build/index.html"

install: $(STAMP)  ## only make .venv
	@echo "drlctl is installed. Next:"
	@echo "  . $(BIN)/activate"
	@echo "  drlctl --help"

# Live tests need this model. An emulated CPU would build it very slowly, and an installation without torch cannot.
test-model: $(STAMP)
	@$(BIN)/python -c 'from tests.support.models.cache import built_model; built_model()'

clean:  ## remove .venv, caches and build products; runs/ and the model cache stay
	rm -rf $(VENV) build dist docs/_build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(STAMP): EXTRAS := train,report,dev
$(DEMO_STAMP): EXTRAS := train,report
$(STAMP) $(DEMO_STAMP): pyproject.toml constraints.txt drlctl/__init__.py $(MISSING_LINKS)
	@command -v $(PYTHON) >/dev/null || { echo "error: no $(PYTHON) here; install it, for example with 'uv python install $(PYTHON_VERSION)'" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || \
	  { echo "error: $(PYTHON) is $$($(PYTHON) -V 2>&1); drlctl needs Python $(PYTHON_VERSION): make PYTHON=python$(PYTHON_VERSION) ..." >&2; exit 1; }
	@test -x $(BIN)/python || { echo "== making $(VENV) with $$($(PYTHON) -V)"; $(PYTHON) -m venv $(VENV); }
	@test -x $(BIN)/pip || { echo "error: $(VENV) has no pip; on Debian: apt-get install python3-venv, then make clean" >&2; exit 1; }
	@$(BIN)/python scripts/install.py --editable --fast $(EXTRAS)
	@# Compile the installed packages on all cores, which pip would not do. The demo skips this, to start sooner.
	@test $@ = $(DEMO_STAMP) || { echo "== compiling the packages"; \
	  $(BIN)/python -W ignore -c 'import compileall; compileall.compile_dir("$(VENV)/lib", quiet=2, workers=0)'; }
	@touch $@ $(DEMO_STAMP)

.PHONY: $(MISSING_LINKS)
