# A whole fleet: three brokers that lose nothing when one of them is lost, two of everything that takes work over from
# each other, three nodes, the console, HTTP routes, and a demo that gives them work and judges the result.
#
#   docker compose -f compose/compose.yaml up --build        # or podman-compose
#   docker compose -f compose/compose.yaml logs -f demo
#   docker compose -f compose/compose.yaml logs console      # the link that signs you in, at localhost
#   docker compose -f compose/compose.yaml logs web          # the token for http://localhost:8471/Auditor
#
# Programs on this machine connect with HEADWATER_BOOTSTRAP_SERVERS=127.0.0.1:19092,127.0.0.1:19093,127.0.0.1:19094.
# See docs/deployment.md.
#
# Put variables into compose/.env. Every container but the brokers gets all of them, and refuses a misspelt one.
# - A second fleet needs its own COMPOSE_PROJECT_NAME, KAFKA_1_PORT to KAFKA_3_PORT, CONSOLE_PORT and WEB_PORT. Keep them
#   in another file in this folder, with ENV_FILE set to its name, and pass it to each command with --env-file. Beside
#   `headwater up`, change only the last two ports.
# - HEADWATER_CONFIG is an absolute path. HEADWATER_ENCRYPTION_KEY holds the key itself, because no key file is mounted.
# - HEADWATER_CONSOLE_TOKEN and HEADWATER_WEB_TOKEN are random at each start unless you set them.
# - Leave HEADWATER_KAFKA_* unset with these brokers. They have no login, so every user of the machine can change all
#   agents. They are for trials, and declare a broker dead after only 3 s.
# - With one free core, the brokers are too slow for the default lease. Set HEADWATER_PARTITIONS=2, HEADWATER_HEARTBEAT=3,
#   HEADWATER_LEASE=10 and DEMO_STEPS=20.
#
# The demo exits with 0 if every agent recorded each step once, and reached the state of an undisturbed run. For another
# round: docker compose -f compose/compose.yaml run --rm demo python -m compose.demo second
#
# To keep a node's emergency checkpoints, mount a volume at its /data.
# It needs Compose 2.24 or newer.
# Old versions of Podman start all containers at once. A container that fails for that reason restarts.
# tests/packaging/test_compose.py has run this file with Compose 5.5 on Podman 4.3, but not on Docker's own engine, and
# not with `up --build`.
name: headwater

x-headwater: &headwater
  image: ${HEADWATER_IMAGE:-localhost/headwater:latest}
  pull_policy: never
  env_file:
    - {path: "${ENV_FILE:-.env}", required: false}
  environment: &environment
    HEADWATER_BOOTSTRAP_SERVERS: ${EXTERNAL_KAFKA:-kafka-1:9092,kafka-2:9092,kafka-3:9092}
    HEADWATER_PROFILE: ${HEADWATER_PROFILE:-default}
    HEADWATER_REPLICATION: ${HEADWATER_REPLICATION:-3}
    HEADWATER_BACKUP: ${HEADWATER_BACKUP:-/backup}
    HEADWATER_METRICS_LISTEN: 0.0.0.0:19400
    # Empty means unset. Each container needs its own id, and only `web` needs the token.
    HEADWATER_NODE_ID: ""
    HEADWATER_WEB_TOKEN: ""
    # Those without a value can also be set in the shell. They are all the other settings of docs/configuration.md.
    HEADWATER_CONFIG:
    HEADWATER_PREFIX:
    HEADWATER_PARTITIONS:
    HEADWATER_CREATE_TOPICS:
    HEADWATER_DISK_SYNC:
    HEADWATER_SEND_TIMEOUT:
    HEADWATER_READ_TIMEOUT:
    HEADWATER_RETRIES:
    HEADWATER_LEVEL:
    HEADWATER_MAX_STALENESS:
    HEADWATER_MAX_IN_FLIGHT_BYTES:
    HEADWATER_MAX_STATE_BYTES:
    HEADWATER_MAX_MESSAGE_BYTES:
    HEADWATER_MAX_INBOX_BYTES:
    HEADWATER_MAX_INBOX_MESSAGES:
    HEADWATER_MAX_MESSAGE_ATTEMPTS:
    HEADWATER_SNAPSHOT_CACHE_BYTES:
    HEADWATER_ENCRYPTION_KEY:
    HEADWATER_REPLICA:
    HEADWATER_ERASE_WITHIN:
    HEADWATER_FINISHED_KEEP:
    HEADWATER_IDLE_KEEP:
    HEADWATER_EFFECTS_KEEP:
    HEADWATER_EFFECTS_WAIT:
    HEADWATER_HEARTBEAT:
    HEADWATER_LEASE:
    HEADWATER_SNAPSHOTS_KEEP:
    HEADWATER_SNAPSHOTS_LISTED:
    HEADWATER_OPERATIONS_SAMPLED:
    HEADWATER_CHECKPOINTS_ENABLED:
    HEADWATER_CHECKPOINTS_TRIGGER:
    HEADWATER_CHECKPOINTS_INTERVAL:
    HEADWATER_CHECKPOINTS_EVERY_STEPS:
    HEADWATER_CHECKPOINTS_KEEP:
    HEADWATER_CHECKPOINTS_MAX_KEPT:
    HEADWATER_CHECKPOINTS_COMPRESS_AFTER:
    HEADWATER_CHECKPOINTS_COMPRESSION:
    HEADWATER_COMPACTOR_CACHE_BYTES:
    HEADWATER_SNAPSHOT_STRATEGY:
    HEADWATER_RTO_MS:
    HEADWATER_CHAIN_LONGEST:
    HEADWATER_CHAIN_SHARE:
    HEADWATER_CHAIN_COUNTED:
    HEADWATER_PARTITION_PATIENCE:
    HEADWATER_STRATEGIES:
    HEADWATER_WEBHOOK:
    HEADWATER_SLACK_WEBHOOK:
    HEADWATER_MAX_COMPACTOR_LAG:
    HEADWATER_MAX_OVERDUE:
    HEADWATER_MAX_QUEUE_STALL:
    HEADWATER_INSIGHTS_STRATEGY:
    HEADWATER_ALERT_TEXTS:
    HEADWATER_CONSOLE_TOKEN:
    HEADWATER_CONSOLE_USER_HEADER:
    HEADWATER_CONSOLE_PROXIES:
    # Compose has no wildcards for the shell. Other Kafka properties, and the table `topics`, belong in compose/.env.
    HEADWATER_KAFKA_SECURITY_PROTOCOL:
    HEADWATER_KAFKA_SASL_MECHANISM:
    HEADWATER_KAFKA_SASL_USERNAME:
    HEADWATER_KAFKA_SASL_PASSWORD:
    HEADWATER_KAFKA_OAUTH_CB:
    HEADWATER_KAFKA_SASL_OAUTHBEARER_CONFIG:
    HEADWATER_KAFKA_SASL_OAUTHBEARER_METHOD:
    HEADWATER_KAFKA_SASL_OAUTHBEARER_TOKEN_ENDPOINT_URL:
    HEADWATER_KAFKA_SASL_OAUTHBEARER_CLIENT_ID:
    HEADWATER_KAFKA_SASL_OAUTHBEARER_CLIENT_SECRET:
    HEADWATER_KAFKA_SASL_OAUTHBEARER_SCOPE:
    HEADWATER_KAFKA_SSL_CA_PEM:
    HEADWATER_KAFKA_SSL_CERTIFICATE_PEM:
    HEADWATER_KAFKA_SSL_KEY_PEM:
    HEADWATER_KAFKA_SSL_KEY_PASSWORD:
    # Compose drops the shell's other names. These misspellings of the key are passed on, so that the containers refuse them.
    HEADWATER_ENCRYPTION_KEYS:
    HEADWATER_ENCRYPTION_KEY_FILE:
    HEADWATER_ENCRYPTIONKEY:
    HEADWATER_ENCRYPTON_KEY:
    HEADWATER_ENCRYPT_KEY:
    HEADWATER_ENCRYPTION:
    HEADWATER_MASTER_KEY:
    HEADWATER_KEY:
    AWS_ACCESS_KEY_ID:
    AWS_SECRET_ACCESS_KEY:
    AWS_SESSION_TOKEN:
    AWS_REGION:
    AWS_DEFAULT_REGION:
    AWS_ENDPOINT_URL:
    DEMO_AGENTS: ${DEMO_AGENTS:-6}
    DEMO_STEPS: ${DEMO_STEPS:-60}
  volumes:
    # Every service recovers agents, so all of them read the backup.
    - &backup backup:/backup
    # The configuration file, if there is one, at its own path.
    - &config ${HEADWATER_CONFIG:-/dev/null}:${HEADWATER_CONFIG:-/etc/headwater.toml}:ro
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  # A node needs up to 27 s to move its agents, and a service up to 40 s; the default is 10 s.
  stop_grace_period: 45s
  depends_on:
    kafka-1: {condition: service_healthy}
    kafka-2: {condition: service_healthy}
    kafka-3: {condition: service_healthy}
  healthcheck: &healthcheck
    test: [CMD, healthy, client]
    interval: 10s
    timeout: 5s
    retries: 3
    start_period: 30s

x-kafka: &kafka
  <<: *headwater
  env_file: []
  environment:
    KAFKA_HEAP_MB: ${KAFKA_HEAP_MB:-384}
    HEADWATER_DISK_SYNC:
    # The published ports, which the brokers advertise to clients on the host. Change these variables, not `ports`.
    # They avoid 9092, which `headwater kafka start` prefers. The Kafka of `headwater up` takes any free port.
    KAFKA_1_PORT: ${KAFKA_1_PORT:-19092}
    KAFKA_2_PORT: ${KAFKA_2_PORT:-19093}
    KAFKA_3_PORT: ${KAFKA_3_PORT:-19094}
  depends_on: {}
  healthcheck:
    <<: *healthcheck
    test: [CMD, healthy, kafka]
    interval: 3s

x-node: &node
  <<: *headwater
  healthcheck:
    <<: *healthcheck
    test: [CMD, healthy, node]

services:
  kafka-1:
    <<: *kafka
    # Here alone, so that the image which all have is built once.
    build:
      context: ..
      dockerfile: compose/Containerfile
    hostname: kafka-1
    command: [python, -m, compose.broker, "1", kafka-1, kafka-2, kafka-3]
    ports: ["127.0.0.1:${KAFKA_1_PORT:-19092}:9094"]
    volumes: ["kafka-1:/data"]
  kafka-2:
    <<: *kafka
    hostname: kafka-2
    command: [python, -m, compose.broker, "2", kafka-1, kafka-2, kafka-3]
    ports: ["127.0.0.1:${KAFKA_2_PORT:-19093}:9094"]
    volumes: ["kafka-2:/data"]
  kafka-3:
    <<: *kafka
    hostname: kafka-3
    command: [python, -m, compose.broker, "3", kafka-1, kafka-2, kafka-3]
    ports: ["127.0.0.1:${KAFKA_3_PORT:-19094}:9094"]
    volumes: ["kafka-3:/data"]

  compactor-1:
    <<: *headwater
    hostname: compactor-1
    command: [headwater, -v, compact]
  compactor-2:
    <<: *headwater
    hostname: compactor-2
    command: [headwater, -v, compact]
  retention:
    <<: *headwater
    hostname: retention
    command: [headwater, -v, retain]
    # /data has its cache. This list replaces the common one.
    volumes:
      - *backup
      - *config
      - retention:/data
  detector-1:
    <<: *headwater
    hostname: detector-1
    command: [headwater, -v, detect]
  detector-2:
    <<: *headwater
    hostname: detector-2
    command: [headwater, -v, detect]
  strategies-1:
    <<: *headwater
    hostname: strategies-1
    command: [headwater, -v, heal]
  strategies-2:
    <<: *headwater
    hostname: strategies-2
    command: [headwater, -v, heal]
  backup:
    <<: *headwater
    hostname: backup
    command: [headwater, -v, backup, run]
  insights:
    <<: *headwater
    hostname: insights
    command: [headwater, -v, insights]
  # It starts only with `--profile feed`. With encryption, add --plaintext and --fields to its command.
  feed:
    <<: *headwater
    hostname: feed
    command: [headwater, -v, feed]
    profiles: [feed]
  console:
    <<: *headwater
    hostname: console
    # The same port inside and outside, so that the link in its log is right.
    command: [headwater, -v, console, --listen, "0.0.0.0:${CONSOLE_PORT:-8470}"]
    ports: ["127.0.0.1:${CONSOLE_PORT:-8470}:${CONSOLE_PORT:-8470}"]
    healthcheck:
      <<: *healthcheck
      test: [CMD, healthy, console, "${CONSOLE_PORT:-8470}"]
  web:
    <<: *headwater
    hostname: web
    command: [python, -m, compose.web, compose.auditors, --listen, "0.0.0.0:8471"]
    environment:
      <<: *environment
      HEADWATER_WEB_TOKEN:
    ports: ["127.0.0.1:${WEB_PORT:-8471}:8471"]
    healthcheck:
      <<: *healthcheck
      test: [CMD, healthy, web]

  node-1:
    <<: *node
    hostname: node-1
    command: [headwater, -v, node, run, "compose.auditors:Auditor", --node-id, node-1, --listen, "0.0.0.0:8080", --advertise, "node-1:8080"]
  node-2:
    <<: *node
    hostname: node-2
    command: [headwater, -v, node, run, "compose.auditors:Auditor", --node-id, node-2, --listen, "0.0.0.0:8080", --advertise, "node-2:8080"]
  node-3:
    <<: *node
    hostname: node-3
    command: [headwater, -v, node, run, "compose.auditors:Auditor", --node-id, node-3, --listen, "0.0.0.0:8080", --advertise, "node-3:8080"]

  demo:
    <<: *headwater
    hostname: demo
    command: [python, -m, compose.demo]
    restart: on-failure
    healthcheck: {disable: true}

volumes:
  backup:
  kafka-1:
  kafka-2:
  kafka-3:
  retention:
