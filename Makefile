# Two commands need nothing but python3 and make:  `make demo` and `make test`.
# Each makes .venv when it is missing, and makes it up to date when pyproject.toml or constraints.txt changed.

PYTHON ?= python3
SEEDS ?= 20
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
OPENVINO := $(VENV)/openvino

# One thread per process: two processes with two threads each on two cores are several times slower than with one each.
export OMP_NUM_THREADS ?= 1

.DEFAULT_GOAL := help
.PHONY: help demo test soak providers check bench docs clean install

help:  ## show this
	@sed -n 's/^\([a-z]*\):.*## \(.*\)/  make \1\t\2/p' $(MAKEFILE_LIST) | expand -t 16
	@echo
	@echo "Options: PYTHON=python3.12 picks the interpreter for .venv; ARGS='--quick' is passed on to demo, test and bench."

demo: $(STAMP)  ## the main job: build, measure, train, serve, play live against eight other policies, report
	@echo "== drlctl demo $(ARGS)"
	@$(BIN)/drlctl demo $(ARGS)

test: $(STAMP)  ## every test
	@echo "== pytest $(ARGS)"
	@$(BIN)/python -m pytest -n 2 $(ARGS)

soak: $(STAMP)  ## messages and faults from SEEDS=20 times as many seeds as in the tests
	@echo "== pytest tests/runtime/faults with $(SEEDS) times the seeds"
	@DRLCTL_SEEDS=$(SEEDS) $(BIN)/python -m pytest -n 2 tests/runtime/faults $(ARGS)

providers: $(OPENVINO)/.installed  ## the tests of execution providers, with OpenVINO as the second one
	@echo "== pytest with OpenVINO $(ARGS)"
	@$(OPENVINO)/bin/python -m pytest tests/conformance/test_providers.py $(ARGS)

check: $(STAMP)  ## lint, types and the import rules
	@echo "== ruff check"
	@$(BIN)/ruff check .
	@echo "== mypy"
	@$(BIN)/mypy
	@echo "== lint-imports"
	@$(BIN)/lint-imports

bench: $(STAMP)  ## overhead, daemon and sim_speed, as ratios measured in one run; ARGS=--help lists the others
	@echo "== benchmarks $(ARGS)"
	@$(BIN)/python -m benchmarks $(ARGS)

docs: $(STAMP)  ## the documentation site, in docs/_build/index.html; the first time installs Sphinx
	@$(BIN)/python -c 'import furo, myst_parser' 2>/dev/null || \
	  $(BIN)/pip install --quiet --disable-pip-version-check -e '.[docs]' -c constraints.txt
	@echo "== docs.generate"
	@$(BIN)/python -m docs.generate
	@echo "== sphinx-build"
	@$(BIN)/python -m sphinx --fail-on-warning --keep-going --quiet docs docs/_build
	@echo "open docs/_build/index.html"

install: $(STAMP)  ## only make .venv
	@echo "drlctl is installed. Next:"
	@echo "  . $(BIN)/activate"
	@echo "  drlctl --help"

clean:  ## remove .venv, caches and build products; runs/ and the model cache stay
	rm -rf $(VENV) build dist docs/_build *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# The packages of ONNX Runtime replace each other, so this one has a virtual environment of its own. All others come from .venv.
$(OPENVINO)/.installed: $(STAMP)
	@echo "== installing onnxruntime-openvino into $(OPENVINO) (about 250 MB)"
	@$(BIN)/python -m venv --clear $(OPENVINO)
	@$(OPENVINO)/bin/pip install --quiet --disable-pip-version-check --no-deps onnxruntime-openvino -c constraints.txt
	@$(BIN)/python -c 'import sysconfig; print("import site; site.addsitedir(%r)" % sysconfig.get_path("purelib"))' > $(OPENVINO)/drlctl.pth
	@mv $(OPENVINO)/drlctl.pth $(OPENVINO)/lib/python*/site-packages/
	@touch $@

$(STAMP): pyproject.toml constraints.txt
	@command -v $(PYTHON) >/dev/null || { echo "error: no $(PYTHON) here; install Python 3.11 or newer" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
	  { echo "error: $(PYTHON) is $$($(PYTHON) -V 2>&1); drlctl needs Python 3.11 or newer: make PYTHON=python3.11 ..." >&2; exit 1; }
	@test -x $(BIN)/python || { echo "== making $(VENV) with $$($(PYTHON) -V)"; $(PYTHON) -m venv $(VENV); }
	@test -x $(BIN)/pip || { echo "error: $(VENV) has no pip; on Debian: apt-get install python3-venv, then make clean" >&2; exit 1; }
	@echo "== installing drlctl and its extras into $(VENV) (about 1 GB; the first time takes some minutes)"
	@$(BIN)/pip install --quiet --disable-pip-version-check -e '.[train,report,dev]' -c constraints.txt
	@touch $@
