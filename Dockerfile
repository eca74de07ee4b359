# drlctl for nodes and the controller, without torch:  docker build -t drlctl .
# With extras, such as training:                       docker build -t drlctl-train --build-arg EXTRAS=train .
ARG BASE=docker.io/library/python:3.14-slim

FROM ${BASE} AS build
ARG EXTRAS=site
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
ENV PIP_NO_CACHE_DIR=1
COPY . /src
RUN python3 -m venv /opt/drlctl && /opt/drlctl/bin/python /src/scripts/install.py --torch-index "$TORCH_INDEX" "$EXTRAS"

FROM ${BASE}
# A new volume gets the owner of the folder on which it is mounted.
RUN useradd --uid 10001 --create-home --home-dir /var/lib/drlctl drlctl \
    && install -d -o drlctl /shared /passwords
COPY --from=build /opt/drlctl /opt/drlctl
ENV PATH=/opt/drlctl/bin:$PATH
USER 10001
WORKDIR /var/lib/drlctl
ENTRYPOINT ["drlctl"]
CMD ["--help"]
