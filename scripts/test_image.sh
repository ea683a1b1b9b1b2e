#!/usr/bin/env bash
# Builds the Dockerfile with Docker or Buildah, and trains, resumes and exports a tiny model in the image.
#
#     scripts/test_image.sh [BASE_IMAGE]
#
# Without a base image, it makes one from Debian and conda-forge's Python and CPU build of torch, so that no registry is
# needed. That takes root, mmdebstrap and micromamba.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() {
    echo "error: $1" >&2
    exit 1
}

if docker info > /dev/null 2>&1; then
    tool=docker build=(docker build)
elif command -v buildah > /dev/null; then
    tool=buildah build=(buildah build --isolation chroot)  # this isolation also works within a container
else
    fail "no Docker engine is running, and Buildah is not installed; start one, or install the other"
fi

name=localhost/megatron-rs-test
work=$(mktemp -d)
trap 'rm -rf "$work"; $tool rmi "$name:run" "$name:image" "$name:base" > /dev/null 2>&1 || true' EXIT

base=${1:-}
if [ -z "$base" ]; then
    command -v mmdebstrap > /dev/null && command -v micromamba > /dev/null && [ "$(id -u)" = 0 ] \
        || fail "making a base image needs root, mmdebstrap and micromamba; otherwise name one, as in BASE=python:3.12"
    base=$name:base
    mmdebstrap --quiet --variant=apt --include=ca-certificates,git,g++ bookworm "$work/root"
    micromamba create -q -y -p "$work/root/opt/conda" --relocate-prefix /opt/conda -c conda-forge \
        python=3.12 pip 'pytorch-cpu>=2.10'
    # pip may reach its index through a proxy that only this host trusts.
    cp /etc/ssl/certs/ca-certificates.crt "$work/root/etc/ssl/certs/"
    cat > "$work/Dockerfile" <<'END'
FROM scratch
COPY root /
ENV PATH=/opt/conda/bin:/usr/bin:/bin PIP_CERT=/etc/ssl/certs/ca-certificates.crt
END
    "${build[@]}" -t "$base" "$work"
    rm -rf "$work/root"
fi

"${build[@]}" --build-arg "BASE=$base" -t "$name:image" .

cat > "$work/Dockerfile" <<END
FROM $name:image
# Gloo warns if it cannot resolve the host name, as in a build container.
ENV GLOO_SOCKET_IFNAME=lo OMP_NUM_THREADS=1
RUN python --version && megatron-rs doctor && python -m pytest tests/end_to_end/test_installed_command.py
END
"${build[@]}" --no-cache -t "$name:run" "$work"
