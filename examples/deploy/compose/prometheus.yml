global:
  scrape_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: controller
    scheme: https
    tls_config: { ca_file: /passwords/controller/http.crt }
    authorization: { credentials_file: /passwords/controller/metrics.token }
    static_configs: [{ targets: ["edge:7103"], labels: { job: drlctl } }]
  - job_name: edge
    scheme: https
    tls_config: { ca_file: /passwords/edge/http.crt }
    authorization: { credentials_file: /passwords/edge/metrics.token }
    static_configs: [{ targets: ["edge:7100"], labels: { job: drlctl } }]
  - job_name: cloud
    scheme: https
    tls_config: { ca_file: /passwords/cloud/http.crt }
    authorization: { credentials_file: /passwords/cloud/metrics.token }
    static_configs: [{ targets: ["cloud:7100"], labels: { job: drlctl } }]
  - job_name: device
    scheme: https
    tls_config: { ca_file: /passwords/device/http.crt }
    authorization: { credentials_file: /passwords/device/metrics.token }
    static_configs: [{ targets: ["device:7100"], labels: { job: drlctl } }]
