global:
  scrape_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: drlctl
    scheme: https
    tls_config: { ca_file: /shared/certificates.pem }
    authorization: { credentials_file: /shared/http.token }
    static_configs:
      - targets: ["device:7100", "edge:7100", "cloud:7100", "controller:7100"]
