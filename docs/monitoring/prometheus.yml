# An example for Prometheus: a cluster of three hosts. Paths are relative to this file.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

# Where alerts are sent:
#
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["localhost:9093"]

scrape_configs:
  # One job for each cluster. Its name begins with `graven`, by which the alerts find it.
  - job_name: graven
    scheme: https
    tls_config:
      # The authority of the cluster: `cluster/ca.crt`.
      ca_file: ca.crt
    authorization:
      # A token of the role `monitor`; only the user of Prometheus may read this file.
      credentials_file: graven.token
    static_configs:
      # The names by which the nodes' certificates know their hosts. The HTTP port is that of the peers + 2.
      - targets: ["log-1:5472", "log-2:5472", "log-3:5472"]

  # A cluster of `graven dev`, on the machine of Prometheus:
  #
  # - job_name: graven-dev
  #   static_configs:
  #     - targets: ["localhost:5472", "localhost:5482", "localhost:5492"]
