# Compactors, detectors and strategies share their work; of each other service, one instance runs.
# pod.yaml adds probes, volumes and the security context. The optional secret is for a role's own login.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: headwater-compactor
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/component: compactor}
  template:
    metadata:
      labels: {app.kubernetes.io/component: compactor}
    spec:
      containers:
        - name: headwater
          image: headwater
          command: [headwater, -v, compact]
          ports: [{name: http, containerPort: 19400}]
          envFrom:
            - configMapRef: {name: headwater}
            - secretRef: {name: headwater}
            - secretRef: {name: headwater-compactor, optional: true}
          resources:
            requests: {cpu: 100m, memory: 512Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: headwater-detector
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/component: detector}
  template:
    metadata:
      labels: {app.kubernetes.io/component: detector}
    spec:
      containers:
        - name: headwater
          image: headwater
          command: [headwater, -v, detect]
          ports: [{name: http, containerPort: 19400}]
          envFrom:
            - configMapRef: {name: headwater}
            - secretRef: {name: headwater}
            - secretRef: {name: headwater-detector, optional: true}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: headwater-strategies
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/component: strategies}
  template:
    metadata:
      labels: {app.kubernetes.io/component: strategies}
    spec:
      containers:
        - name: headwater
          image: headwater
          command: [headwater, -v, heal]
          ports: [{name: http, containerPort: 19400}]
          envFrom:
            - configMapRef: {name: headwater}
            - secretRef: {name: headwater}
            - secretRef: {name: headwater-strategies, optional: true}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: headwater-retention
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/component: retention}
  template:
    metadata:
      labels: {app.kubernetes.io/component: retention}
    spec:
      containers:
        - name: headwater
          image: headwater
          command: [headwater, -v, retain]
          ports: [{name: http, containerPort: 19400}]
          envFrom:
            - configMapRef: {name: headwater}
            - secretRef: {name: headwater}
            - secretRef: {name: headwater-retention, optional: true}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          volumeMounts:
            - {name: retention-cache, mountPath: /data/headwater/retention}
      volumes:
        - name: retention-cache
          persistentVolumeClaim: {claimName: headwater-retention-cache}
---
# Without its cache, each new pod of retention would read all snapshots again.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: headwater-retention-cache
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 2Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: headwater-backup
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/component: backup}
  template:
    metadata:
      labels: {app.kubernetes.io/component: backup}
    spec:
      containers:
        - name: headwater
          image: headwater
          command: [headwater, -v, backup, run]
          ports: [{name: http, containerPort: 19400}]
          envFrom:
            - configMapRef: {name: headwater}
            - secretRef: {name: headwater}
            - secretRef: {name: headwater-backup, optional: true}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: headwater-insights
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/component: insights}
  template:
    metadata:
      labels: {app.kubernetes.io/component: insights}
    spec:
      containers:
        - name: headwater
          image: headwater
          command: [headwater, -v, insights]
          ports: [{name: http, containerPort: 19400}]
          envFrom:
            - configMapRef: {name: headwater}
            - secretRef: {name: headwater}
            - secretRef: {name: headwater-insights, optional: true}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
