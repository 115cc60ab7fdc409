# Images for Outrider's agent and witnesses, from one build.
#   docker build -f deploy/images/Dockerfile --target witness -t outrider-witness .
#   docker build -f deploy/images/Dockerfile --target agent -t outrider-agent .
# The base needs Python 3.15 or newer. INDEX: options of pip, such as
# `--index-url URL` for a mirror.
ARG BASE=docker.io/library/python:3.15-slim

FROM ${BASE} AS build
WORKDIR /src
COPY . .

FROM build AS build-agent
ARG INDEX=""
RUN sh deploy/images/install.sh agent ${INDEX}

FROM build AS build-witness
ARG INDEX=""
RUN sh deploy/images/install.sh witness ${INDEX}

# The agent reads devices, the kernel log and other users' processes, so it runs as root.
FROM ${BASE} AS agent
COPY --from=build-agent /opt/agent /opt/agent
ENV PATH=/opt/agent/bin:$PATH PYTHONDONTWRITEBYTECODE=1
ENTRYPOINT ["outrider"]
CMD ["agent"]

FROM ${BASE} AS witness
COPY --from=build-witness /opt/witness /opt/witness
ENV PATH=/opt/witness/bin:$PATH PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
ENTRYPOINT ["outrider"]
CMD ["witness"]
