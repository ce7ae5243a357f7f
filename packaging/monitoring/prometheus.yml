# Scrapes one SPARE cell. Merge this into your Prometheus configuration, and add one `targets` entry per cell.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - /usr/share/spare/monitoring/rules.yml

scrape_configs:
  - job_name: spare
    static_configs:
      # The `admin_address` of every server and witness.
      - targets: ['192.0.2.10:7300', '192.0.2.11:7300', '192.0.2.12:7350']
        labels: {cell: shop}

  # Only for a service with mail, outside calls or workers, in a cell without a front.
  # - job_name: spare-gateway
  #   static_configs:
  #     # The `admin_address` in [gateway], on each of its hosts.
  #     - targets: ['192.0.2.10:7380', '192.0.2.11:7380']
  #       labels: {cell: shop}

  # Only for a cell with a front.
  # - job_name: spare-front
  #   static_configs:
  #     # The `admin_address` in [front], on each of its hosts.
  #     - targets: ['192.0.2.10:7380', '192.0.2.11:7380']
  #       labels: {cell: shop}
