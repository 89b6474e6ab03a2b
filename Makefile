PYTHON ?= python

.PHONY: check subject test-macos wine all soak soak-all release-check docs

# Style, stale planted bugs, types and the quick tests, in the current environment. Needs: pip install -e '.[test,lint]'
check:
	$(PYTHON) -m ruff check
	$(PYTHON) -m ruff format --check
	$(PYTHON) -m tests.rig.mutants tests/mutants.toml --check
	$(PYTHON) -m mypy
	$(PYTHON) -m pytest -q

# The quick, slow and process tests of some subjects: make subject SUBJECT="deploy storage"
# Tests that measure pauses run afterwards, one by one. Status 5 means that these subjects have none.
subjects = $(addprefix --subject=,$(or $(SUBJECT),$(error name a subject, as in `make subject SUBJECT=deploy`)))
subject:
	$(PYTHON) -m pytest -q -rfEs $(subjects) --dist loadfile --no-loadscope-reorder -m "not alone"
	$(PYTHON) -m pytest -qq -rfEs $(subjects) -n 0 -m alone || test $$? = 5

# The quick tests on Linux, under an imitation of macOS.
test-macos:
	PYTHONPATH="$(CURDIR)/tests/portability/macos" $(PYTHON) -m pytest -q

# The clients and raftctl in Python for Windows, which this sets up. Part of the soak. Needs Wine and micromamba.
wine:
	$(PYTHON) -m tests.rig.wine
	$(PYTHON) -m pytest -n 0 tests/rig/test_wine.py

# The gate: everything that a commit must pass, in a new environment.
all:
	bash .ci/run

# All tests that the gate leaves out, fresh seeds, planted bugs, fuzzing and the lowest versions. Needs: pip install -e '.[test,lint,fuzz,hosts,benchmarks]'
soak:
	@$(PYTHON) -m tests.rig.soak --minutes $(or $(MINUTES),20)

# All of the soak that hasn't passed yet. To start afresh, delete build/soak, which has the results.
soak-all:
	@$(PYTHON) -m tests.rig.soak --minutes inf

# The gate, the other Pythons, and as much of the soak as fits into 150 minutes. Needs what the soak needs, and tox.
release-check:
	@$(PYTHON) -m tests.rig.release --minutes $(or $(MINUTES),150)

# Builds the website in build/docs. Needs: pip install '.[docs]'
# -E reads every page again: Sphinx forgets the warnings of a page that it read before.
docs:
	$(PYTHON) -m sphinx -b html -c docs -d build/doctrees -E -W --keep-going -q . build/docs
	@echo "Open build/docs/index.html"
