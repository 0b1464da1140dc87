# From the root of the repository: docker build -f deploy/Dockerfile -t raftplug:0.9.1 .
FROM python:3.11-bookworm AS build
WORKDIR /source
COPY pyproject.toml setup.py MANIFEST.in README.md LICENSE ./
COPY src src
COPY plugins plugins
RUN python -m venv /opt/raftplug \
    && RAFTPLUG_REQUIRE_EXT=1 /opt/raftplug/bin/pip install --no-cache-dir '.[encryption]' \
    && /opt/raftplug/bin/pip install --no-cache-dir \
        ./plugins/raftplug-kv ./plugins/raftplug-primitives ./plugins/raftplug-http ./plugins/raftplug-tcp \
        ./plugins/raftplug-queue ./plugins/raftplug-grpc ./plugins/raftplug-sqlite

FROM python:3.11-slim-bookworm
RUN useradd --uid 10001 --no-log-init --home-dir /var/lib/raftplug raftplug \
    && install -d -m 700 -o raftplug -g raftplug /var/lib/raftplug
COPY --from=build /opt/raftplug /opt/raftplug
COPY deploy/raftplug-backup /opt/raftplug/bin/
ENV PATH=/opt/raftplug/bin:$PATH
USER 10001
VOLUME /var/lib/raftplug
EXPOSE 2379 7400
ENTRYPOINT ["raftplug"]
CMD ["node"]
