# A site on one host, with Prometheus and Grafana: see docs/deploy/containers.md.
#
#   docker compose up --detach --build
#   docker compose exec device drlctl infer /examples/seven.png
name: drlctl

x-locked: &locked
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

x-drlctl: &drlctl
  <<: *locked
  build: .
  entrypoint: [sh, -ec]

x-machine: &machine
  <<: *drlctl
  restart: unless-stopped
  stop_grace_period: 15s
  mem_limit: 512m
  depends_on:
    tokens: { condition: service_completed_successfully }
  healthcheck:
    test: python -c "import ssl, urllib.request as r; r.urlopen('https://localhost:7100/readyz', context=ssl._create_unverified_context())"
    interval: 5s
    timeout: 5s
    start_period: 5m

services:
  edge:
    <<: *machine
    build: { context: ., args: { EXTRAS: train } }  # the model that comes with drlctl is trained at the first start
    mem_limit: 2g
    depends_on: {}
    command: [exec drlctl init digits-cnn --name edge --address edge --node-http 0.0.0.0:7100]
    volumes: ["edge:/var/lib/drlctl"]
    ports: ["127.0.0.1:7103:7103"]

  tokens:
    <<: *drlctl
    depends_on:
      edge: { condition: service_healthy }
    command: ["for tier in device cloud; do drlctl token new $$tier --hours 1 | cut -d' ' -f3 >/shared/$$tier.join; done"]
    volumes: ["edge:/var/lib/drlctl", "shared:/shared"]

  cloud:
    <<: *machine
    command: [exec drlctl join $$(cat /shared/cloud.join) --name cloud --address cloud --http 0.0.0.0:7100]
    volumes: ["cloud:/var/lib/drlctl", "shared:/shared:ro"]

  device:
    <<: *machine
    command: [exec drlctl join $$(cat /shared/device.join) --name device --http 0.0.0.0:7100]
    volumes: ["device:/var/lib/drlctl", "shared:/shared:ro", "./examples:/examples:ro"]

  # Gives Prometheus the certificates, and the tokens that open only /metrics.
  passwords:
    <<: *drlctl
    depends_on:
      cloud: { condition: service_healthy }
      device: { condition: service_healthy }
    command:
      - copy() { install -D -m 644 -t /passwords/$$1 /of/$$2/keys/http.crt /of/$$2/keys/metrics.token; };
        data=.local/share/drlctl;
        copy controller edge/$$data/site; copy edge edge/$$data/site/node; copy cloud cloud/$$data/machine; copy device device/$$data/machine
    volumes: ["edge:/of/edge:ro", "cloud:/of/cloud:ro", "device:/of/device:ro", "passwords:/passwords"]

  prometheus:
    <<: *locked
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    depends_on:
      passwords: { condition: service_completed_successfully }
    volumes:
      - ./examples/deploy/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./examples/deploy/alerts.yml:/etc/prometheus/alerts.yml:ro
      - passwords:/passwords:ro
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
  edge:
  cloud:
  device:
  shared:
  passwords:
  prometheus:
  grafana:
