# Alerts for Prometheus to start with.
groups:
  - name: drlctl
    rules:
      - alert: PolicyDecidesTooFewRequests
        expr: >
          sum by (instance) (rate(drlctl_device_decisions_total{decided_by="fallback"}[5m]))
          / sum by (instance) (rate(drlctl_device_decisions_total[5m])) > 0.1
        for: 5m
        annotations:
          summary: The policy did not decide {{ $value | humanizePercentage }} of the requests of {{ $labels.instance }}
      - alert: DeviceWithoutPolicy
        expr: drlctl_troubled_devices > 0
        for: 5m
        annotations:
          summary: "{{ $value }} devices cannot use a release, or their policy fails; /status of the controller has the reasons"
      - alert: DevicesNotFollowed
        expr: increase(drlctl_unfollowed_total[5m]) > 0
        for: 10m
        annotations:
          summary: "The controller is at its limit of {{ $labels.limit }}, and does not follow all devices; /status has the fix"
      - alert: ControllerLost
        expr: drlctl_device_controller_up == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} does not reach its controller, so it gets no new policy"
      - alert: RequestsFail
        expr: >
          sum by (instance) (rate(drlctl_node_requests_total{result!="ok"}[5m]))
          / sum by (instance) (rate(drlctl_node_requests_total[5m])) > 0.05
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} did not answer {{ $value | humanizePercentage }} of its requests by their deadline"
      - alert: NodeAboveLost
        expr: drlctl_node_upstream_up == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not reach the node above it"
      - alert: ProcessDown
        expr: up{job="drlctl"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus"
      - alert: ProcessKeepsRestarting
        expr: changes(process_start_time_seconds{job="drlctl"}[15m]) > 3
        annotations:
          summary: "{{ $labels.instance }} started {{ $value }} times in 15 minutes"
      - alert: GoalInDanger
        expr: drlctl_goal_devices{state!="met"} > 0
        for: 1m
        annotations:
          summary: "The goal {{ $labels.goal }} is {{ $labels.state }} on {{ $value }} devices; see drlctl status"
      - alert: DriftLasts
        expr: drlctl_drifting_devices > 0
        for: 15m
        annotations:
          summary: The policy does not fit the machines or links of {{ $value }} devices; measure and train again
