# `make drill` and `make test` do everything on a machine with Python 3.15 and make.
# pip takes the CUDA build of torch, which also runs without a GPU. For the smaller CPU build:
#   make drill TORCH_ARGS="--index-url https://download.pytorch.org/whl/cpu"
PYTHON ?= $(shell command -v python3.15 || command -v python3)
VENV ?= .venv
TORCH ?= torch==2.16.0
TORCH_ARGS ?=
BIN := $(VENV)/bin
FAULTS ?= all
SEED ?= 7
# Set in many container images. The drill and the tests start thousands of processes, and each would
# compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: drill test test-slow test-all test-core test-pods test-cuda test-megatron record mutants check docs sbom bench sim grafana chart tools env env-dev requirements clean

drill: env
	$(BIN)/outrider drill --fault $(FAULTS) --seed $(SEED)

# Three workers for two cores, because many tests wait. tests/support/suites.py forms the groups.
PODS := tests/drills/test_pods_real.py
MEGATRON := tests/megatron_pretrain
PYTEST_WORKERS = $(BIN)/python -m pytest -n 3 --dist loadgroup --no-loadscope-reorder --ignore=$(PODS) --ignore=$(MEGATRON)
test: env-dev
	$(PYTEST_WORKERS) --suite quick

# The detection rules alone, live and in `inspect`: for while you edit them.
test-core: env-dev
	$(PYTEST_WORKERS) --suite quick tests/core tests/replay tests/inspect

# What `make test` leaves out, with this commit's sample of each matrix. PART=2/3 runs its second third.
PART ?= 1/1
test-slow: env-dev
	$(PYTEST_WORKERS) --suite slow --part $(PART)

test-all: env-dev
	$(PYTEST_WORKERS)
	$(MAKE) -j 1 test-pods test-cuda test-megatron

# Seven kubelets and a job would starve beside other tests.
test-pods: env-dev
	$(BIN)/python -m pytest $(PODS)

# The CUDA build of torch over a stub of the CUDA runtime and NCCL. It needs g++ and uses no GPU.
CUDA_STUB := $(VENV)/stub/libcuda.so.1
test-cuda: env-dev $(CUDA_STUB)
	LD_PRELOAD=$(abspath $(CUDA_STUB)) $(BIN)/python -m pytest tests/accelerator

$(CUDA_STUB): $(addprefix tests/accelerator/cuda_stub/,build.sh device.h runtime.cpp libraries.cpp) $(VENV)/.torch
	sh tests/accelerator/cuda_stub/build.sh $(BIN)/python $@

test-megatron: env-dev
	$(BIN)/python -m pytest $(MEGATRON)

# Rewrite tests/recorded after an intended change of the core's decisions.
record: env-dev
	rm -f $(patsubst %,tests/recorded/%.json,replay simulator chaos)
	OUTRIDER_TEST_RECORD=1 $(BIN)/python -m pytest tests/replay tests/simulate/test_recorded_decisions.py

# Mutation testing, outside CI. tests/mutants.py lists the areas; without AREAS, all are run.
AREAS ?=
WORKERS ?= 2
mutants: $(VENV)/.mutants
	$(BIN)/python tests/mutants.py --workers $(WORKERS) $(AREAS)

$(VENV)/.mutants: requirements/mutants.txt $(VENV)/.dev
	$(BIN)/pip install --disable-pip-version-check -q -r requirements/mutants.txt
	@touch $@

check: env-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports
	$(BIN)/deptry .
	$(BIN)/mypy

# The documentation site, in out/site; a broken link fails. To read it: .venv/bin/zensical serve
docs: env-dev
	$(BIN)/zensical build --clean --strict

# The pictures of the console in the README and the manual, from the demo; it needs Chromium.
.PHONY: pictures
pictures: env-dev
	$(BIN)/python -m testbed.pictures docs/images

# The bill of materials of this environment; each image has its own in /opt/*/sbom.cdx.json.
sbom: tools
	mkdir -p out
	$(BIN)/python deploy/images/sbom.py > out/sbom.cdx.json

# All benchmarks, one after the other. One that misses its goal ends with a non-zero status, and the
# rest still run. inspect_accuracy and bmc_requests are left out: they need recordings. The long series
# are shortened below; docs/measurements.md has the full commands.
BENCHMARKS ?= $(filter-out inspect_accuracy bmc_requests,$(basename $(notdir $(wildcard bench/*.py))))
bench_agent := --seconds 15 --links 3
bench_agent_link := --times 10
bench_device_schedules := 200
bench_grafana_queries := 1000
bench_hang_culprits := --hangs 18 --pauses 6
bench_healthy_pauses := --jobs 100
bench_inspect_speed := 200
bench_killed_ranks := --kinds fsdp2 --times 1
bench_kubernetes_clients := pod_api kube_api kubernetes-asyncio
bench_plain_weeks := --weeks 30
bench_sharded_copies := 384 30
bench_spoiled_side_by_side := --sets 30
bench_spoiled_snapshots := --sets 30
bench_torn_snapshots := --kills 100
bench: env-dev
	@missed=; $(foreach name,$(BENCHMARKS),echo "== $(name) $(bench_$(name))"; \
	  $(BIN)/python bench/$(name).py $(bench_$(name)) || missed="$$missed $(name)";) \
	[ -z "$$missed" ] || { echo "make: failed or missed their goal:$$missed" >&2; exit 1; }

sim: env
	$(BIN)/outrider simulate --seed $(SEED)

# Build the JSON of the Grafana dashboards from their Python sources, in a separate environment.
grafana: $(VENV)-grafana/.grafana
	$(VENV)-grafana/bin/python -m dashboards.grafana.build

$(VENV)-grafana/.grafana: requirements/grafana.txt
	$(PYTHON) -m venv $(VENV)-grafana
	$(VENV)-grafana/bin/pip install --disable-pip-version-check -q -r requirements/grafana.txt
	@touch $@

# Copy the generated Prometheus rules into the Helm chart, which can only read files of its own.
chart: env
	$(BIN)/outrider generate rules out/rules
	cp out/rules/outrider.rules.yml deploy/helm/outrider/files/

# Write the generated files that are committed, except the dashboards (grafana) and the decisions (record).
.PHONY: generate check-generated
generate: chart
	$(BIN)/outrider generate reference docs/reference
	$(BIN)/outrider generate runbooks docs/runbooks
	$(BIN)/python -c 'from alerts.webhook_schema import schema_text; print(schema_text(), end="")' \
	  > docs/reference/webhooks.schema.json

# Find those that are stale, in seconds.
check-generated: env-dev
	$(BIN)/python -m pytest -q tests/docs/test_pages.py tests/catalogue/test_catalogue.py \
	  tests/alerts/test_outbox_commands.py::test_published_schema_is_current \
	  tests/deploy/test_chart.py::test_prometheus_rules_of_the_chart_are_the_generated_ones

# Everything but PyTorch, which only the drill and training scripts need.
tools: $(VENV)/.tools
env: $(VENV)/.drills
env-dev: $(VENV)/.dev

$(VENV)/bin/python:
	$(if $(shell $(PYTHON) -c 'import sys; print("" if sys.version_info < (3, 15) else 1)'),,$(error Outrider needs Python 3.15 or newer, and $(PYTHON) is older; set PYTHON=PATH))
	@echo "Making the environment in $(VENV) with $(PYTHON) .."
	@# By the interpreter's real path: a link to it may be in a home folder that other users cannot enter.
	"$$($(PYTHON) -c 'import os, sys; print(os.path.realpath(sys.executable))')" -m venv $(VENV)

$(VENV)/.torch: | $(VENV)/bin/python
	@echo "Installing $(TORCH) (a download of 3 GB; the README says how to take the CPU build) .."
	$(BIN)/pip install --disable-pip-version-check --progress-bar on --no-compile "$(TORCH)" $(TORCH_ARGS)
	@touch $@

# pip would compile on one core, and a quarter of its time would go to the packages' own tests and to
# models that nothing here imports. Failures are ignored: some packages have templates.
COMPILE = $(BIN)/python -W ignore::SyntaxWarning -m compileall -qq -j 0 -x 'site-packages/.*/tests/|/transformers/models/(?!auto/)' $(VENV)/lib || true

# The file pins every package. Compiling them would take a quarter of the time, mostly for modules
# that are never imported; it is left to `env`.
$(VENV)/.tools: requirements/drills.txt pyproject.toml | $(VENV)/bin/python
	@echo "Installing Outrider .."
	$(BIN)/pip install --disable-pip-version-check -q --no-deps --no-compile -r requirements/drills.txt
	$(BIN)/pip install --disable-pip-version-check -q --no-deps -e .
	@touch $@

$(VENV)/.drills: $(VENV)/.tools $(VENV)/.torch
	@$(COMPILE)
	@touch $@

$(VENV)/.dev: requirements/dev.txt requirements/frameworks.txt $(VENV)/.drills
	$(BIN)/pip install --disable-pip-version-check -q --no-compile -r requirements/dev.txt
	$(BIN)/pip install --disable-pip-version-check -q --no-compile --no-deps -r requirements/frameworks.txt
	@$(COMPILE)
	@# Rewrites the tests' assertions, or each worker of the first run would.
	-$(BIN)/python -m pytest --collect-only >/dev/null
	@touch $@

# Pin exact versions from the lower bounds in pyproject.toml; torch is installed separately.
# The images get the versions that the tests run with.
requirements: env-dev
	$(BIN)/uv pip compile -q --no-header --no-annotate --upgrade --no-emit-package torch --group dev --extra drills --extra dcgm --extra notify pyproject.toml -o requirements/dev.txt
	sed -i -E '/^(nvidia-[cn]|cuda|triton)/d' requirements/dev.txt  # torch's own, installed with it
	$(BIN)/uv pip compile -q --no-header --no-annotate --group agent-image -c requirements/dev.txt -o requirements/agent.txt
	$(BIN)/uv pip compile -q --no-header --no-annotate --extra notify pyproject.toml -c requirements/dev.txt -o requirements/witness.txt
	$(BIN)/uv pip compile -q --no-header --no-annotate --extra drills --extra dcgm pyproject.toml -c requirements/dev.txt -o requirements/drills.txt
	$(BIN)/uv pip compile -q --no-header --no-annotate --group mutants -c requirements/dev.txt -o requirements/mutants.txt
	$(BIN)/uv pip compile -q --no-header --no-annotate --upgrade --group grafana-build -o requirements/grafana.txt

clean:
	rm -rf $(VENV) $(VENV)-grafana out build dist
