# A StatefulSet, since a node that starts again under its name claims the agents that it had.
# A lost machine's pod may not be replaced until you delete the machine. Its agents move to other nodes regardless.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: headwater-node
spec:
  replicas: 3
  serviceName: headwater-node
  podManagementPolicy: Parallel
  # Lets a new node take agents before an update drains the next one.
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/component: node}
  template:
    metadata:
      labels: {app.kubernetes.io/component: node}
    spec:
      containers:
        - name: headwater
          image: headwater
          # By address: a name in DNS can be stale for 30 s, which would look like a network partition.
          # With IPv6, advertise [$(POD_IP)]:8080.
          command: [headwater, -v, node, run, --node-id, $(POD_NAME), --listen, "0.0.0.0:8080", --advertise, "$(POD_IP):8080"]
          # Your agents, as MODULE or MODULE:CLASS. These are the demo's.
          args: ["compose.auditors:Auditor"]
          ports:
            - {name: http, containerPort: 19400}
            - {name: peers, containerPort: 8080}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          envFrom:
            - configMapRef: {name: headwater}
            - secretRef: {name: headwater}
            - secretRef: {name: headwater-node, optional: true}
          resources:
            # Agents move away before the memory limit is reached. A CPU limit would delay heartbeats.
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
  # For emergency checkpoints. Only a running node erases its own, so a removed node's disk is deleted.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Retain}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: headwater-node
spec:
  clusterIP: None
  selector: {app.kubernetes.io/component: node}
  ports: [{name: peers, port: 8080, targetPort: peers}]
