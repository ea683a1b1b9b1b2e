# NVIDIA's PyTorch image includes CUDA, torch, Apex and Transformer Engine. pip keeps its torch, which satisfies
# pyproject.toml. `make test-image` tests this file; docs/hardware.md says on which base it has passed.
ARG BASE=nvcr.io/nvidia/pytorch:26.06-py3
FROM $BASE

WORKDIR /opt/megatron-rs-aligner
COPY . .
# The image's pip constraints could pin packages that we need in other versions.
# Its Pygments is from apt: too old for the tests' packages, and pip cannot uninstall it.
RUN export PIP_CONSTRAINT= && pip install --no-cache-dir --ignore-installed pygments \
    && pip install --no-cache-dir 'pip>=25.1' && pip install --no-cache-dir -e . --group dev \
    && megatron-rs install-megatron

CMD ["python", "-m", "pytest", "-ra", "tests/gpu"]
