# A whole system on one host, with keys: see docs/how-to/containers.md. Speeds and links are emulated, as in the scenario `calm`.
#
#   docker compose up --detach --build
#   docker compose run --rm client
name: drlctl

x-locked: &locked
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-drlctl: &drlctl
  <<: *locked
  build: .
  entrypoint: [sh, -c]  # addresses contain public keys, which the shell reads
  environment: { DRLCTL_CACHE: /shared/cache }

x-server: &server
  <<: *drlctl
  restart: unless-stopped
  stop_grace_period: 15s
  mem_limit: 512m
  depends_on: &after-setup
    setup: { condition: service_completed_successfully }
  healthcheck:
    test: SSL_CERT_FILE=/keys/http.pem python -c "import urllib.request as r; r.urlopen('https://localhost:7100/readyz')"
    interval: 10s
    timeout: 5s
    start_period: 60s

services:
  setup:
    <<: *drlctl
    build: { context: ., args: { EXTRAS: train } }
    command: [sh /setup.sh]
    network_mode: none
    volumes:
      - ./examples/deploy/compose/setup.sh:/setup.sh:ro
      - shared:/shared
      - trainer-keys:/keys/trainer
      - client-keys:/keys/client
      - device-keys:/keys/device
      - edge-keys:/keys/edge
      - cloud-keys:/keys/cloud
      - controller-keys:/keys/controller

  cloud:
    <<: *server
    command:
      - exec drlctl node --tier cloud --scenario calm --emulate
        --listen tcp://0.0.0.0:7000 --http 0.0.0.0:7100 --certificate /keys/http.pem
    volumes: ["shared:/shared:ro", "cloud-keys:/keys:ro"]

  edge:
    <<: *server
    command:
      - exec drlctl node --tier edge --scenario calm --emulate
        --listen tcp://0.0.0.0:7000 --http 0.0.0.0:7100 --certificate /keys/http.pem
        --upstream tcp://$$(cat /shared/cloud.pub)@cloud:7000
    volumes: ["shared:/shared:ro", "edge-keys:/keys:ro"]

  device:
    <<: *server
    command:
      - exec drlctl node --tier device --scenario calm --emulate
        --listen tcp://0.0.0.0:7000 --http 0.0.0.0:7100 --certificate /keys/http.pem
        --upstream tcp://$$(cat /shared/edge.pub)@edge:7000
        --controller tcp://$$(cat /shared/controller.pub)@controller:7000 --bundle /shared/train/bundle
    volumes: ["shared:/shared:ro", "device-keys:/keys:ro"]

  controller:
    <<: *server
    command:
      - exec drlctl serve /shared/train/bundle --verbose
        --listen tcp://0.0.0.0:7000 --http 0.0.0.0:7100 --certificate /keys/http.pem
    volumes: ["shared:/shared:ro", "controller-keys:/keys"]
    ports: ["127.0.0.1:7103:7100"]

  client:
    <<: *drlctl
    profiles: [client]
    command:
      - exec drlctl infer /examples/seven.png --deadline 0.2 --address tcp://$$(cat /shared/device.pub)@device:7000
    volumes: ["shared:/shared:ro", "client-keys:/keys:ro", "./examples:/examples:ro"]

  prometheus:
    <<: *locked
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    depends_on: *after-setup
    volumes:
      - ./examples/deploy/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./examples/deploy/alerts.yml:/etc/prometheus/alerts.yml:ro
      - shared:/shared:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    <<: *locked
    image: docker.io/grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/boards/drlctl.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./examples/deploy/compose/grafana-source.yml:/etc/grafana/provisioning/datasources/drlctl.yml:ro
      - ./examples/deploy/compose/grafana-boards.yml:/etc/grafana/provisioning/dashboards/drlctl.yml:ro
      - ./docs/reference/grafana-board.json:/etc/grafana/boards/drlctl.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]

volumes:
  shared:
  trainer-keys:
  client-keys:
  device-keys:
  edge-keys:
  cloud-keys:
  controller-keys:
  prometheus:
  grafana:
