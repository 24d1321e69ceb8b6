# Runs three nodes on one machine. Create the secret as in docs/deployment.md, and then run this in the repository root:
# docker compose -f deploy/compose.yaml up
x-node: &node
  image: gossiper
  build: {context: .., dockerfile: deploy/Dockerfile}
  secrets: [cluster]
  environment: {GOSSIPER_SECRET_FILE: /run/secrets/cluster}  # Commands that you run with `exec` use it too.
  restart: unless-stopped  # A node exits with status 0 when Docker restarts, so on-failure would leave it down.
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s  # Time for the node to finish its requests and announce its shutdown.
  healthcheck: {test: [CMD, nodetool, info], interval: 10s, start_period: 60s}

services:
  one:
    <<: *node
    hostname: one
    command: kvstore serve --data-dir /data --listen 0.0.0.0:7000 --advertise one:7000 --listen-clients one:9042 --listen-web one:7300 --seeds one:7000,two:7000
    ports: ["127.0.0.1:9042:9042", "127.0.0.1:7300:7300"]
    volumes: [one:/data]
  two:
    <<: *node
    hostname: two
    command: kvstore serve --data-dir /data --listen 0.0.0.0:7000 --advertise two:7000 --listen-clients two:9042 --seeds one:7000,two:7000
    volumes: [two:/data]
  three:
    <<: *node
    hostname: three
    command: kvstore serve --data-dir /data --listen 0.0.0.0:7000 --advertise three:7000 --listen-clients three:9042 --seeds one:7000,two:7000
    volumes: [three:/data]

volumes: {one: {}, two: {}, three: {}}

secrets:
  cluster: {file: private/secret}
