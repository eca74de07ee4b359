apiVersion: 1
providers:
  - name: drlctl
    type: file
    options: { path: /etc/grafana/boards }
