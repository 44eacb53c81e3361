global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yml]

scrape_configs:
  - job_name: headwater
    static_configs:
      - {labels: {service: compactor}, targets: ["compactor-1:19400", "compactor-2:19400"]}
      - {labels: {service: detector}, targets: ["detector-1:19400", "detector-2:19400"]}
      - {labels: {service: strategies}, targets: ["strategies-1:19400", "strategies-2:19400"]}
      - {labels: {service: retention}, targets: ["retention:19400"]}
      - {labels: {service: backup}, targets: ["backup:19400"]}
      - {labels: {service: insights}, targets: ["insights:19400"]}
      - {labels: {service: node}, targets: ["node-1:19400", "node-2:19400", "node-3:19400"]}
    # The feed is optional, so it is a target only while its name resolves.
    dns_sd_configs:
      - {names: [feed], type: A, port: 19400}
    relabel_configs:
      - {source_labels: [__meta_dns_name], regex: feed, target_label: service, replacement: feed}
