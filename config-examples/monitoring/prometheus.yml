# Scrapes a mesh whose nodes run with `--admin-addr 0.0.0.0:9901`. Use one job per mesh, with `skein`
# in its name: the alerts and dashboards tell meshes apart by job, and Skein from etcd by that name.
# With the built-in CA, add the TLS settings of a monitor login: see docs/guide/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: skein
    static_configs:
      - targets: [n1.example.com:9901, n2.example.com:9901, n3.example.com:9901]
