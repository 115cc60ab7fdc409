# How to set this up: docs/how-to/alerting.md.
# Scrapes Outrider's agents and witnesses. Rules come from `outrider generate rules DIR`; targets from `outrider generate targets DIR`, which
# Prometheus reads again whenever the files change. The token is a line of security.metrics_token_file. The targets carry the scheme;
# where it is https, remove the `#` before `tls_config`, and copy the site's ca.pem beside this file.
global:
  scrape_interval: 10s
  # Far longer than an agent needs; the witnesses report nodes that do not answer.
  scrape_timeout: 5s
  evaluation_interval: 10s

# Not rules/*.yml: `outrider generate rules` also writes alertmanager.yml and the rules' unit tests there.
rule_files:
  - rules/outrider.rules.yml

# Alertmanager's address, as in [[alerts.alertmanagers]] of the site's file. `scheme: https` and
# `path_prefix` go beside `static_configs`.
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]

scrape_configs:
  - job_name: outrider-agents
    authorization:
      credentials_file: metrics.token
    # tls_config: {ca_file: ca.pem, server_name: outrider-agent}
    file_sd_configs:
      - files: [targets/agents.json]
    # The agent names its node on each series; the address that was scraped says no more.
    honor_labels: true

  - job_name: outrider-witnesses
    authorization:
      credentials_file: metrics.token
    # tls_config: {ca_file: ca.pem}
    file_sd_configs:
      - files: [targets/witnesses.json]
    # The label `job` of an incident is the training job, or empty; it is not this scrape job.
    honor_labels: true

  - job_name: outrider-deliverers
    authorization:
      credentials_file: metrics.token
    # tls_config: {ca_file: ca.pem}
    file_sd_configs:
      - files: [targets/deliverers.json]
    honor_labels: true
