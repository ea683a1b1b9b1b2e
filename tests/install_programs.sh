#!/usr/bin/env bash
# Installs a program or a library that some tests need. Run it in the repository's root, as the Makefile does:
#
#     tests/install_programs.sh .venv/bin NAME
#
# A name that begins with a dot is the folder that gets the installation. Tests skip themselves if theirs is missing.
set -uo pipefail
bin=$1
name=$2

debian_packages() {
    [ "$(id -u)" = 0 ] && { apt-get update -qq && apt-get install -qq -y --no-install-recommends "$@"; } > /dev/null 2>&1
}

# Arguments: the target folder, and the packages.
python_packages() {
    "$bin/python" -m pip install -q --disable-pip-version-check --no-deps --no-compile --target "$@"
}

# Arguments: the environment's name within .servers, and the packages.
conda_environment() {
    micromamba create -q -y -c conda-forge -p "$PWD/.servers/$1" "${@:2}"
}

# A run's report is tested in Chromium.
browser() {
    { command -v chromium || command -v google-chrome; } > /dev/null \
        || "$bin/playwright" install --only-shell chromium > /dev/null 2>&1 \
        || debian_packages chromium
}

# Two hosts as network namespaces, with a real SLURM.
slurm() {
    { command -v slurmd && command -v ip; } > /dev/null || debian_packages iproute2 slurmd slurmctld slurm-client
}

# llama.cpp and Ollama serve exports. In one environment, Ollama would load llama.cpp's libraries and crash. Later builds
# of llama.cpp on conda-forge lack its converter.
# TGI renders chat templates with minijinja, and transformers.js with @huggingface/jinja.
servers() {
    conda_environment llama.cpp llama.cpp=9222 \
        && conda_environment ollama ollama=0.24 \
        && conda_environment converter --no-deps llama.cpp=8646 \
        && conda_environment node nodejs=26 \
        && PATH=$PWD/.servers/node/bin:$PATH npm install --silent --prefix .servers @huggingface/jinja@0.5.13 \
        && python_packages .servers/python minijinja==3.1.0
}

case $name in
    browser)
        browser || echo "no Chromium: some tests will be skipped" ;;
    slurm)
        slurm || echo "no SLURM without root and apt-get: some tests will be skipped" ;;
    .servers)
        servers || echo "no llama.cpp and Ollama without micromamba: some tests will be skipped" ;;
    .megatron)  # the newest megatron-core, on which the algorithm and the engine run without NeMo
        python_packages "$name" megatron-core || echo "no newer megatron-core could be fetched: a test will be skipped" ;;
    .transformers4)  # the last transformers 4, in which exports are read beside the locked version
        python_packages "$name" transformers==4.57.6 tokenizers==0.22.2 huggingface_hub==0.36.2 peft==0.18.1 ;;
    .mistral)  # where mistral-common is installed, as beside vLLM, transformers reads some tokenizers differently
        python_packages "$name" mistral-common==1.13.1 tiktoken==0.14.0 pydantic-extra-types==2.11.1 pycountry==26.2.16 ;;
    *)
        echo "unknown name: $name" >&2
        exit 2 ;;
esac
