apiVersion: v1
kind: Namespace
metadata:
  name: headwater
  labels:
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/warn: restricted
---
# For a cloud's workload identity, as for S3 and MSK. Headwater does not call Kubernetes' API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: headwater
automountServiceAccountToken: false
