# Three nodes on one host, to try graven: docker compose up, then
#   docker compose run --rm shell status
# In production each node needs its own host and disk; see docs/install/deployment.md.
x-graven: &graven
  image: graven
  build: .
  volumes: [cluster:/var/lib/graven]

services:
  init:
    <<: *graven
    entrypoint: [/bin/sh, -ec]
    command:
      - test -e /var/lib/graven/cluster/client.toml ||
        exec graven init --dir /var/lib/graven/cluster --node n1=n1:5470 --node n2=n2:5470 --node n3=n3:5470
  n1: &node
    <<: *graven
    command: [start, --config, /var/lib/graven/cluster/n1/graven.toml]
    depends_on: {init: {condition: service_completed_successfully}}
    restart: on-failure
    stop_grace_period: 15s
  n2:
    <<: *node
    command: [start, --config, /var/lib/graven/cluster/n2/graven.toml]
  n3:
    <<: *node
    command: [start, --config, /var/lib/graven/cluster/n3/graven.toml]
  shell:
    <<: *graven
    profiles: [shell]
    environment: {GRAVEN_CLIENT: /var/lib/graven/cluster/client.toml}

volumes:
  cluster:
