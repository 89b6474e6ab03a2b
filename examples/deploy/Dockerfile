# Build it in the root of a checkout: docker build -f examples/deploy/Dockerfile -t txraft .
# Run it with --stop-timeout 90. By default, Docker allows only 10 s for a clean stop.
# A Python for which lupa has no wheel also needs a C compiler.
FROM python:3.11-slim

COPY LICENSE README.md pyproject.toml setup.cfg /src/
COPY twisted /src/twisted
COPY txraft /src/txraft
# The first run of twistd writes its list of plugins, which the server's user may not do.
RUN pip install --no-cache-dir '/src[sql,tls]' \
    && twistd raftcore --list-state-machines \
    && install -d -o 10001 -g 10001 /data

# The server finds the module of your own class here. See docs/containers.md#run-your-own-class.
WORKDIR /app
USER 10001:10001
VOLUME /data
ENV TXRAFT_DATA_DIR=/data/raft
ENV TXRAFT_METRICS_PORT=29923
EXPOSE 8877 29921 29922 29923 29998
HEALTHCHECK CMD ["python", "-m", "txraft.server.health_check"]
# Process 1 would lose a SIGTERM that comes while Python starts. A blocked signal waits until txraft handles it.
CMD ["env", "--block-signal=TERM", "twistd", "-n", "--pidfile=", "raftcore"]
