# One pod of each kind at a time. While Kafka is down no pod is ready, which must not block the drain of a machine.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: headwater-node
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/component: node}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: headwater-compactor
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/component: compactor}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: headwater-detector
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/component: detector}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: headwater-strategies
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/component: strategies}
