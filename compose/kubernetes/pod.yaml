# What all pods have in common: a patch for each Deployment and for the StatefulSet.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: all
spec:
  template:
    spec:
      serviceAccountName: headwater
      enableServiceLinks: false
      # A node needs up to 22 s more than its --grace (5 s) to move its agents, and a service up to 40 s.
      # If you raise --grace, keep this at least 25 s above it.
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: headwater}
          matchLabelKeys: [app.kubernetes.io/component]
      containers:
        - name: headwater
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # /healthz does not depend on Kafka, so an outage of the brokers restarts no pod.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 90
          # Slower than a node's supervisor, which restarts a hung node after a minute.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # For nodes, their claim of the same name takes its place.
        - {name: data, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
