# Each target sets up its environment first; Python 3.15, git and make are all that must be there.
# PYTHON=python3.13 chooses another interpreter. CONTRIBUTING.md lists the targets.
PYTHON ?= $(shell command -v python$$(cat .python-version) || command -v python3)
BIN := .venv/bin
# Where this is set, each of the hundreds of processes that tests start compiles the whole source anew.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: demo demo-hub proto test test-all fast exhaustive minio oldest newest cuda cuda-of-ci durations gpu wine dist lint warm scoreboard table clean

demo: .venv/demo ## a plain script alone, and on two machines with thinwire, DDP and both papers; LINK=1gbit for another link than 100 Mbit/s
	@$(BIN)/thinwire demo-lan $(if $(filter command line,$(origin LINK)),--link $(LINK))

demo-hub: .venv/demo ## a hub and three workers, one of each killed and returned; ends with the ledger
	$(BIN)/python -m bench.commands demo-hub

proto: .venv/ready ## write the generated code of hub.proto anew
	$(BIN)/python -m grpc_tools.protoc -I src --python_out=src --pyi_out=src --grpc_python_out=src \
		src/thinwire/hub/hub.proto

QUICK := not slow and not network and not exhaustive
# The simulator's tests come late and take long, so one process would otherwise run them alone.
IN_TWO := -n 2 --dist worksteal

test: .venv/ready ## lint, types, every law, golden frame and kind of fault, what releases wrote
	$(MAKE) -j 2 lint warm
	$(BIN)/python -m pytest $(IN_TWO) -m "$(QUICK)" --junitxml build/quick.xml

test-all: test ## then the long ones: whole enumerations, training, chaos, load, processes that talk over loopback
	$(BIN)/python -m pytest -n 2 --dist loadgroup -m "(slow or network) and not exhaustive" --junitxml build/long.xml

durations: test-all ## store the seconds of the slowest tests
	$(BIN)/python -m tests.helpers.durations build/quick.xml build/long.xml > tests/durations.txt

fast: .venv/ready ## the tests of `make test` alone
	$(BIN)/python -m pytest $(IN_TWO) -m "$(QUICK)"

exhaustive: .venv/ready ## what CI has no time for: most process tests of local steps, whole grids, and more seeds
	$(BIN)/python -m pytest -n 2 --dist loadgroup -m exhaustive

# MINIO=path names the server's program, if it is not on the PATH.
minio: .venv/ready ## the bucket's contract and stores against a real MinIO on loopback, which it starts and ends
	$(BIN)/python -m tests.local_steps.store_rounds.with_minio $(MINIO)

# About 6 GB, once: PyPI's torch for Linux brings CUDA. What warns here are old versions, of each other.
# Only this environment has torchft and TorchScript. The tests of trainers are skipped.
oldest: .venv-oldest/ready ## the quick tests with the oldest versions allowed, on Python 3.13; OLDEST=path names that
	.venv-oldest/bin/thinwire doctor --warm
	.venv-oldest/bin/python -m pytest $(IN_TWO) -m "$(QUICK)" -W default

# About 6 GB. No constraints: this is what a user's pip takes today. Warnings are shown, and fail nothing.
newest: .venv-newest/ready ## each extra alone from the wheel, then the quick tests, with the newest versions
	.venv-newest/bin/thinwire doctor --warm
	.venv-newest/bin/python -m pytest $(IN_TWO) -m "$(QUICK)" -W default

# About 6 GB, once. It needs Linux, a C compiler and no GPU. TESTS="-k zero" chooses among the tests.
cuda: .venv-cuda/ready ## what people run, on torch's CUDA build and a mock of the GPUs: tests/integration/cuda/README.md
	.venv-cuda/bin/thinwire doctor --warm
	TEST_CARDS=mock .venv-cuda/bin/python -m pytest tests/integration/cuda $(TESTS)

cuda-of-ci: ## the part of `make cuda` that CI runs; commit the record, and CI skips it until its files change
	$(MAKE) cuda TESTS="-m 'not exhaustive'"
	$(PYTHON) tests/integration/cuda/passed.py store

# The doctor needs no more than thinwire itself, and writes thinwire-gpu.json and thinwire-gpu.md.
# The scripts run even if it fails. pytest names those that need more GPUs than there are.
gpu: .venv-cuda/ready ## on real GPUs: the kernels and their speed, then the scripts of `make cuda`
	.venv-cuda/bin/thinwire doctor --gpu; doctor=$$?; \
	TEST_CARDS=real .venv-cuda/bin/python -m pytest -rs tests/integration/gpu tests/integration/cuda $(TESTS) && exit $$doctor

# About 2 GB, once. It needs wine, wineserver, micromamba and ld, and names those that are missing.
WINE_HOME ?= .wine
wine: $(WINE_HOME)/ready ## a Windows Python under Wine: golden frames, the launcher, and runs with this Linux
	TEST_WINE=$(abspath $(WINE_HOME)) $(BIN)/python -m pytest tests/integration/wine $(TESTS)

$(WINE_HOME)/ready: .venv/ready tests/integration/wine/setup.sh
	tests/integration/wine/setup.sh $(WINE_HOME) $(BIN)/uv
	touch $@

dist: .venv/ready ## build the wheel, install it in a new environment, and have two workers talk there
	rm -rf dist
	$(BIN)/python -m pip wheel --quiet --disable-pip-version-check --no-deps -w dist .
	$(PYTHON) -m venv dist/try
	dist/try/bin/python -m pip install --quiet --disable-pip-version-check -c constraints.txt dist/*.whl
	cd dist && try/bin/thinwire --version && try/bin/thinwire doctor
	rm -r dist/try

.PHONY: docs
docs: .venv-docs/ready ## build the manual, build/docs/site/index.html; fails on a broken link or a public name without an entry
	PATH="$(CURDIR)/.venv-docs/bin:$$PATH" .venv-docs/bin/python docs/site/build.py

# Without torch: the reference is read from the source.
.venv-docs/ready: docs/site/requirements.txt
	$(PYTHON) -m venv --clear .venv-docs
	.venv-docs/bin/python -m pip install --quiet --disable-pip-version-check -r $<
	touch $@

lint: .venv/ready
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(MAKE) --no-print-directory types

# Each system has its own cache. POSIX_ONLY serves commands that refuse to run on Windows.
POSIX_ONLY := 'hub/journal\.py'
.PHONY: types
types:
	$(BIN)/mypy --platform linux
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 --follow-imports silent --exclude $(POSIX_ONLY)

warm: .venv/ready ## compile the kernels, which takes one core a minute
	$(BIN)/thinwire doctor --warm

DATA ?= ../shared/data
BANKING77 ?= $(DATA)/text/banking77
scoreboard: .venv/ready ## as root: every figure of the README, beside the stored one; JOBS="lora demo" chooses some
	$(BIN)/python -m bench.scoreboard $(JOBS) --data $(BANKING77) --gpu-data $(DATA)

MNIST ?= ../shared/data/mnist
table: .venv/ready ## the papers' MNIST table, five seeds; MNIST=folder of the IDX files
	$(BIN)/python recipes/mnist/run.py --data $(MNIST)

clean:
	rm -rf .venv .venv-oldest .venv-newest .venv-cuda .venv-docs .wine build/docs dist

# uv is five times as fast as pip, but ignores pip's settings, which may point to a CPU build of torch
# or to a mirror. So pip installs torch, and takes over if uv fails. No bytecode is compiled here:
# few of the installed modules are ever imported.
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt
define install
	@echo "installing into .venv, which takes a minute or more"
	$(PIP) torch uv
	$(BIN)/uv pip install --quiet --python .venv -c constraints.txt -e ".[$(EXTRAS)]" || $(PIP) -e ".[$(EXTRAS)]"
	touch $@
endef

# What the demos need, which is a quarter of what developers do.
.venv/demo: EXTRAS := demo,hub
.venv/demo: pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	$(install)
	$(BIN)/thinwire doctor --warm

.venv/ready: EXTRAS := dev
.venv/ready: pyproject.toml constraints.txt
	$(PYTHON) -m venv --clear .venv
	$(install)

# For Linux, PyPI's torch is the CUDA build.
CUDA_PIP := .venv-cuda/bin/python -m pip install --quiet --disable-pip-version-check --no-compile
CUDA_REST := -c constraints.txt -r tests/integration/cuda/requirements.txt -e ".[export,hf,lightning,test]"
.venv-cuda/ready: pyproject.toml constraints.txt tests/integration/cuda/requirements.txt
	@echo "installing into .venv-cuda, which takes some minutes"
	$(PYTHON) -m venv --clear .venv-cuda
	$(CUDA_PIP) uv
	.venv-cuda/bin/uv pip install --quiet --python .venv-cuda $(CUDA_REST) || $(CUDA_PIP) $(CUDA_REST)
	touch $@

OLDEST ?= python3.13
.venv-oldest/ready: pyproject.toml
	$(OLDEST) -m venv --clear .venv-oldest
	.venv-oldest/bin/python -m pip install --quiet --disable-pip-version-check uv
	.venv-oldest/bin/uv pip install --python .venv-oldest --resolution lowest-direct --compile-bytecode \
		-e ".[demo,elastic,export,gpu,hub,recipes,tensorboard,test]"
	touch $@

# Made anew each time, since the newest versions change while pyproject.toml does not.
.PHONY: .venv-newest/ready
.venv-newest/ready:
	$(PYTHON) -m venv --clear .venv-newest
	.venv-newest/bin/python -m pip install --quiet --disable-pip-version-check uv
	.venv-newest/bin/uv build --quiet --wheel --out-dir .venv-newest/wheel
	.venv-newest/bin/python tests/helpers/each_extra.py .venv-newest/wheel/*.whl
	.venv-newest/bin/uv pip install --python .venv-newest --compile-bytecode peft trl "moto[s3]" flask flask-cors \
		-e ".[demo,export,fuzz,gpu,hf,hub,lightning,recipes,s3,tensorboard,test,wandb]"
