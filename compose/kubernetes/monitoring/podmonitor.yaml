# With the job and the label "service" that compose/prometheus/rules.yml and the dashboard expect.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: headwater
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {app.kubernetes.io/name: headwater}
    matchExpressions:
      # Its metrics need its token.
      - {key: app.kubernetes.io/component, operator: NotIn, values: [console]}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: service
