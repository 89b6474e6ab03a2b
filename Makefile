PYTHON ?= python
MINUTES ?= 10

.PHONY: check all seeds bugs fuzz test-macos wine docs

# Style, stale planted bugs, types and the quick tests, in the current environment. Needs: pip install -e '.[test,lint]'
check:
	$(PYTHON) -m ruff check
	$(PYTHON) -m ruff format --check
	$(PYTHON) -m tests.rig.mutants tests/mutants.toml --check
	$(PYTHON) -m mypy
	$(PYTHON) -m pytest -q

# The gate: everything that a commit must pass, in a new environment.
all:
	bash .ci/run

# Simulated clusters, from fresh seeds. A seed that fails leaves a script in build/seeds.
seeds:
	$(PYTHON) -m tests.rig.simulate --minutes $(MINUTES) --first-seed $$(date +%s) --scripts build/seeds

# All planted bugs, each of which must be found.
bugs:
	$(PYTHON) -m tests.rig.mutants tests/mutants.toml --quick

# Our parsers. An input that fails is saved in build/fuzz. Needs: pip install -e '.[test,fuzz]'
fuzz:
	$(PYTHON) -m tests.rig.fuzz --seconds $$((60 * $(MINUTES))) --findings build/fuzz

# The quick tests on Linux, under an imitation of macOS.
test-macos:
	PYTHONPATH="$(CURDIR)/tests/portability/macos" $(PYTHON) -m pytest -q

# The clients and raftctl in Python for Windows, which this sets up. Needs Wine and micromamba.
wine:
	$(PYTHON) -m tests.rig.wine
	$(PYTHON) -m pytest -n 0 tests/rig/test_wine.py

# Builds the website in build/docs. Needs: pip install '.[docs]'
# -E reads every page again: Sphinx forgets the warnings of a page that it read before.
docs:
	$(PYTHON) -m sphinx -b html -c docs -d build/doctrees -E -W --keep-going -q . build/docs
	@echo "Open build/docs/index.html"
