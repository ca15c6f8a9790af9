global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yaml]

# The alerts and dashboard rely on this job name and both labels.
scrape_configs:
  - job_name: tidegate
    static_configs:
      - targets: ["eu:9090"]
        labels: { tidegate_region: eu, tidegate_node: eu-0 }
      - targets: ["us:9090"]
        labels: { tidegate_region: us, tidegate_node: us-0 }
      - targets: ["ap:9090"]
        labels: { tidegate_region: ap, tidegate_node: ap-0 }
