# Alerts for Prometheus to start with. `drlctl status` on the first machine names the machines and the remedies.
groups:
  - name: drlctl
    rules:
      - alert: SiteHasProblems
        expr: drlctl_problems{kind!="drift"} > 0
        for: 2m
        annotations:
          summary: "The site has {{ $value }} problems of the kind {{ $labels.kind }}; run drlctl status"
      - alert: DriftLasts
        expr: drlctl_problems{kind="drift"} > 0
        for: 15m
        annotations:
          summary: The policy does not fit the machines or links of {{ $value }} devices; run drlctl status
      # A controller cannot report its own end.
      - alert: ProcessDown
        expr: up{job="drlctl"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
      - alert: ProcessKeepsRestarting
        expr: changes(process_start_time_seconds{job="drlctl"}[15m]) > 3
        annotations:
          summary: "{{ $labels.instance }} started {{ $value }} times in 15 minutes"
