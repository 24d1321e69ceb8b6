# Build from the repository root: docker build -f deploy/Dockerfile -t gossiper .
FROM python:3.15-slim
RUN --mount=type=bind,target=/source pip install --no-cache-dir "/source[probes]" \
    && useradd --uid 1000 kvstore \
    && install --directory --owner kvstore /data
USER 1000
VOLUME /data
# The ports for peers, clients and the status page with /metrics.
# If the node listens on 0.0.0.0:7000 and GOSSIPER_SECRET_FILE is set: docker exec NAME nodetool status
EXPOSE 7000 9042 7300
CMD ["kvstore", "serve", "--help"]
