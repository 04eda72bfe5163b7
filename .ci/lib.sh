# shellcheck shell=bash
# Shared by the scripts in .ci: the environment, the test dependencies and the time report.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export HF_HUB_OFFLINE=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# Replaces an inherited timeout, since httpcore2 overflows on one of more than 24 days.
export HF_HUB_ETAG_TIMEOUT=300

# The tests import a fraction of the installed modules, so compile bytecode on first import
# instead of during installation, and cache it for the many processes that follow.
export PIP_COMPILE=false
unset PYTHONDONTWRITEBYTECODE

PYTHON_VERSION=$(<.python-version)
readonly PYTHON_VERSION
readonly OLDEST_PYTHON_VERSION=3.13 # the newest version for which torchft has a wheel
readonly ELASTIC_ENV=$PWD/build/elastic
readonly TEST_EXTRAS=ray,sb3,tensorboard,wandb,mlflow,video,gguf,compressed,lora,qlora,hunspell,sentencepiece,fast,lightning,speech,onnx
readonly LLAMA_CPP_PACKAGE='llama.cpp=9222=cpu*'
readonly LLAMA_CPP_DIR=$PWD/build/llama.cpp
readonly UV_PACKAGE=uv==0.14.1
readonly UV_DIR=$PWD/build/uv
readonly REPORT_DIR=$PWD/build/reports/${0##*/}

export PATH=$PATH:$LLAMA_CPP_DIR/bin

rm -rf "$REPORT_DIR"
mkdir -p "$REPORT_DIR"
touch "$REPORT_DIR/stages.tsv" "$REPORT_DIR/notes.txt"

# Usage: stage NAME COMMAND... Runs the command and records its wall time. If the command is
# pytest, its results are saved as NAME.xml.
stage() {
    current_stage=$1 stage_start_s=$SECONDS
    shift
    echo "==> $current_stage"
    PYTEST_ADDOPTS="${PYTEST_ADDOPTS:-} -o junit_family=xunit1 '--junitxml=$REPORT_DIR/$current_stage.xml'" "$@"
    record_stage "$current_stage"
}

record_stage() {
    printf '%s\t%d\n' "$1" "$((SECONDS - stage_start_s))" >>"$REPORT_DIR/stages.tsv"
    current_stage=
}

# Print a message now, and again in the final report.
note() {
    echo "note: $*" | tee -a "$REPORT_DIR/notes.txt" >&2
}

reject() {
    trap - EXIT
    echo "error: $*" >&2
    exit 2
}

finish() {
    # shellcheck disable=SC2046 # one argument per process
    kill $(jobs -p) 2>/dev/null || true
    [[ -z ${current_stage:-} ]] || record_stage "$current_stage (failed)"
    printf 'total\t%d\n' "$SECONDS" >>"$REPORT_DIR/stages.tsv"
    python3 .ci/report_times.py "$REPORT_DIR"
}
trap finish EXIT

# Install the programs that check GGUF exports. Only they are linked into bin/, so that the other
# programs of the conda environment do not shadow the system's.
install_llama_cpp() {
    if type llama-{tokenize,results,embedding} >/dev/null 2>&1; then
        return
    elif ! command -v micromamba >/dev/null; then
        note "micromamba was not found, so the tests that run GGUF exports in llama.cpp are skipped"
        return
    fi
    rm -rf "$LLAMA_CPP_DIR"
    micromamba create --quiet --yes --prefix "$LLAMA_CPP_DIR/env" \
        --override-channels --channel conda-forge "$LLAMA_CPP_PACKAGE"
    mkdir "$LLAMA_CPP_DIR/bin"
    ln -s "$LLAMA_CPP_DIR"/env/bin/llama-{tokenize,results,embedding} "$LLAMA_CPP_DIR/bin"
    "$LLAMA_CPP_DIR/bin/llama-tokenize" --help >/dev/null
}

# Usage: install_extras PIP_OPTION... Adds what the slow tests need to the active environment.
install_extras() {
    install_extras_from "$TEST_EXTRAS" "$@"
}

# Usage: install_extras_from EXTRAS PIP_OPTION... The same, for a comma-separated list of extras.
install_extras_from() {
    local extras=$1
    shift
    sh tests/download_models.sh &
    local download_pid=$!
    pip install --quiet "$@" -e ".[$extras]" minigrid torchmetrics
    # Only the small models in these packages are used; their pins conflict with mlscale's.
    # This version of rxnmapper has a checkpoint from before PyTorch 1.6, which the tests need.
    pip install --quiet --no-deps "$@" rxnmapper==0.4.3 rxnfp
    wait "$download_pid"
}

# Install the pinned versions for the oldest Python, on which alone the elastic extra exists.
install_elastic_environment() {
    rm -rf "$ELASTIC_ENV"
    if ! command -v micromamba >/dev/null; then
        note "micromamba was not found, so the tests of --elastic are skipped"
        return
    fi
    micromamba create --quiet --yes --prefix "$ELASTIC_ENV" --override-channels \
        --channel conda-forge "python=$OLDEST_PYTHON_VERSION" pip
    "$ELASTIC_ENV/bin/pip" install --quiet -c constraints.txt -e '.[dev,elastic,lora]'
}

# Usage: run_elastic_tests MARKER
run_elastic_tests() {
    [[ -d $ELASTIC_ENV ]] || return 0
    PATH=$ELASTIC_ENV/bin:$PATH pytest -m "$1" -n auto --dist loadfile \
        -k 'elastic or (slow_links and faults)' tests/e2e/test_decentral_elastic*.py \
        tests/released/test_stored.py tests/nightly/test_benchmarks.py
}

install_pinned_versions() {
    "python$PYTHON_VERSION" -m venv .venv
    # shellcheck source=/dev/null
    source .venv/bin/activate
    pip install --quiet -c constraints.txt -e '.[dev]'
}

# Usage: install_debian_packages PACKAGE...
install_debian_packages() {
    if ! command -v apt-get >/dev/null; then
        note "apt-get was not found, so these were not installed: $*"
    elif ! dpkg --status "$@" &>/dev/null; then
        ((EUID == 0)) || reject "first run: sudo apt-get install $*"
        apt-get update --quiet
        apt-get install --quiet --yes --no-install-recommends "$@"
    fi
}

# Usage: install_foreign_python CONDA_PLATFORM PREFIX. Installs CPython for another platform.
install_foreign_python() {
    micromamba create --quiet --yes --platform "$1" --prefix "$2" --override-channels \
        --channel conda-forge "python=$PYTHON_VERSION"
}

# Usage: install_foreign_wheels UV_PLATFORM SITE_PACKAGES [UV_ARGUMENT...]
# Installs mlscale, its pinned dependencies and any further packages for `install_foreign_python`.
# Unlike pip, uv evaluates environment markers for the target, so nothing runs under emulation.
install_foreign_wheels() {
    local platform=$1 site_packages=$2
    shift 2
    if [[ ! -x $UV_DIR/bin/uv ]]; then
        python3 -m pip install --quiet --target "$UV_DIR" "$UV_PACKAGE"
    fi
    local install=("$UV_DIR/bin/uv" pip install --quiet --python python3 --target "$site_packages")
    "${install[@]}" --python-platform "$platform" --python-version "$PYTHON_VERSION" \
        --only-binary :all: --constraints constraints.txt --requirements pyproject.toml "$@"
    "${install[@]}" --no-deps --reinstall .
}
