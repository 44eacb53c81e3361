# Prometheus at http://localhost:9090 and Grafana at http://localhost:3000, beside the fleet:
#
#   docker compose -f compose/compose.yaml -f compose/monitoring.yaml up --build
#
# See docs/monitoring.md.
# The tests scrape real services with Prometheus 2.42, fire each rule with promtool and run each query of the dashboard.
# They do not start these two containers.
x-monitoring: &monitoring
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped

services:
  prometheus:
    <<: *monitoring
    image: docker.io/prom/prometheus:v2.53.0
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
  grafana:
    <<: *monitoring
    image: docker.io/grafana/grafana:11.1.0
    ports: ["127.0.0.1:3000:3000"]
    environment:
      # Read-only, without a login.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/headwater.json
    volumes:
      - ./grafana/datasources.yml:/etc/grafana/provisioning/datasources/headwater.yml:ro
      - ./grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/headwater.yml:ro
      - ./grafana/headwater.json:/etc/grafana/dashboards/headwater.json:ro

volumes:
  prometheus:
