# Every target installs the Python packages that it needs in .venv. PYTHON=python3.15 chooses the interpreter.
#
# `make test` needs only Python. `make test-slow` also installs servers and a browser: see scripts/programs.py.
.DEFAULT_GOAL := help
.PHONY: help cluster demo digests docs test test-slow test-windows soak mutate bench check format generate setup setup-dev clean
MAKEFLAGS += --no-print-directory

PYTHON_IN_VENV := .venv/bin/python

help:  ## Show this list of targets
	@echo "Usage: make TARGET, where TARGET is one of:"
	@sed -n 's/^\([a-z-]*\):[^#]*## /\1:/p' Makefile | while IFS=: read -r name text; do printf '  %-13s %s\n' "$$name" "$$text"; done

demo: setup  ## Start three nodes, and watch an exchange, a conviction by phi and a repair (30 s)
	@.venv/bin/kvstore demo $(ARGS)

cluster: setup  ## Start five nodes and open a web page from which you can kill them
	@.venv/bin/kvstore cluster --nodes 5 --repair-period-seconds 0 $(ARGS)

digests:  ## Compare the bytes of the digest exchange with Cassandra's, and draw build/digests.svg: ARGS=--help (1 min)
	@sh scripts/setup.sh plots
	@$(PYTHON_IN_VENV) -m benchmarks.gossip.digests --plot build/digests.svg $(ARGS)

docs: setup-dev  ## Build the documentation site in build/site
	@$(PYTHON_IN_VENV) -m scripts.docs

test:  ## Run the linters and the fast tests (about 3 minutes on two cores)
	@sh scripts/setup.sh test
	@$(PYTHON_IN_VENV) -m scripts.check --tests fast -- $(ARGS)

test-slow:  ## Run mypy and the other tests: browser, guides, wheel, large scenarios. May install system packages
	@echo "make test-slow installs missing system packages with apt-get, if it runs as root or sudo needs no password:"
	@echo "PostgreSQL, Redis, Prometheus, Chromium, curl, jq, iproute2 and systemd."
	@echo "It starts no service. With TEST_NO_INSTALL=1, it installs none of them and skips the tests that need them."
	@sh scripts/setup.sh dev
	@$(PYTHON_IN_VENV) -m scripts.check --tests slow -- $(ARGS)

test-windows: setup-dev  ## Run the smoke tests for Windows under Wine. Needs root on Debian, micromamba and 3 GB
	@sh scripts/wine.sh $(ARGS)

soak: setup-dev  ## Search for rare bugs in SEEDS=20000 simulated clusters (hours)
	@$(PYTHON_IN_VENV) -m scripts.soak $(if $(SEEDS),--seeds $(SEEDS)) $(ARGS)

mutate: setup-dev  ## Run mutation tests on the safety rules: ARGS="state monitors" for some, ARGS=--help (hours)
	@$(PYTHON_IN_VENV) -m scripts.mutate $(ARGS)

bench: setup-dev  ## Run the benchmarks (2 hours): ARGS="exchange repair" selects some, ARGS=--write updates the docs
	@$(PYTHON_IN_VENV) -m benchmarks $(ARGS)

check: setup-dev  ## Run all static checks: lint, types, import contracts, generated code
	@$(PYTHON_IN_VENV) -m scripts.check

format:  ## Format the code and apply the linter's safe fixes
	@sh scripts/setup.sh test
	@$(PYTHON_IN_VENV) -m ruff check --fix-only --quiet
	@$(PYTHON_IN_VENV) -m ruff format

generate: setup-dev  ## Regenerate the protobuf code, the metrics reference and the liveness diagram
	@$(PYTHON_IN_VENV) -m scripts.generate

setup:  ## Create .venv with the runtime dependencies, unless it is up to date
	@sh scripts/setup.sh

setup-dev:  ## Create .venv with the runtime and development dependencies
	@sh scripts/setup.sh dev

clean:  ## Remove .venv, caches and build output
	rm -rf .venv build dist .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis .benchmarks
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
