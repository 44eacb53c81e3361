# Headwater's services, console and nodes, on a Kafka of your own. See docs/deployment.md#kubernetes.
#
#   cp compose/kubernetes/secret.env.example compose/kubernetes/secret.env    # and fill it in
#   kubectl apply -k compose/kubernetes
#
# Scheduling, volumes, rolling updates, evictions, IAM and scraping are not tested. The resources are a starting point.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: headwater

images:
  - {name: headwater, newName: registry.example/headwater, newTag: "1"}

# The generated names end in a hash of the content, so a change replaces the pods one by one.
configMapGenerator:
  - name: headwater
    literals:
      - HEADWATER_BOOTSTRAP_SERVERS=kafka.example:9093
      - HEADWATER_KAFKA_SECURITY_PROTOCOL=SASL_SSL
      - HEADWATER_KAFKA_SASL_MECHANISM=SCRAM-SHA-512
      - HEADWATER_REPLICATION=3
      - HEADWATER_BACKUP=s3://BUCKET/headwater
# `apply` leaves earlier secrets in the namespace, so delete them after a rotation. To use a secret store, remove this
# generator, let the store create the secret `headwater`, and restart the pods after each change.
# A backup address that contains a password belongs in the secret.
secretGenerator:
  - name: headwater
    envs: [secret.env]

resources: [namespace.yaml, services.yaml, console.yaml, nodes.yaml, budgets.yaml]
# With the Prometheus Operator, which must select the PodMonitor and load compose/prometheus/rules.yml:
# components: [monitoring]

patches:
  - path: pod.yaml
    target: {kind: Deployment|StatefulSet}
labels:
  - pairs: {app.kubernetes.io/name: headwater}
    includeSelectors: true
