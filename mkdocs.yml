# `make docs` builds the manual. To read it with search: .venv/bin/mkdocs serve
site_name: SPARE
site_dir: var/site
strict: true
exclude_docs: |
  /*.py
  *.diagram
  __pycache__/
theme:
  name: material
  font: false  # the theme's fonts would be loaded from another host
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      accent: blue
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      accent: blue
  features:
    - navigation.tabs
    - navigation.sections
    - navigation.footer
    - search.highlight
extra_css:
  - theme.css
plugins:
  - search
# Use only Markdown that GitHub renders too.
markdown_extensions:
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Overview: index.md
  - Tutorial: tutorial.md
  - Tasks:
      - Set up a cell:
          - install.md
          - sizing.md
          - byzantine.md
          - tasks/one-address.md
          - front-door.md
          - tasks/run-the-proxy.md
          - tasks/set-up-monitoring.md
          - tasks/set-up-fencing.md
          - tasks/diversify.md
          - tasks/share-hosts.md

      - Run your service:
          - wrap-your-service.md
          - postgresql.md
          - rehearsal.md
          - moving-a-service.md
          - tasks/send-mail.md
          - tasks/call-an-api.md
          - workers.md
          - write-an-adapter.md

      - Operate a cell:
          - operations.md
          - tasks/check-a-cell.md
          - tasks/read-the-logs.md
          - tasks/stop-and-start.md
          - tasks/change-a-setting.md
          - tasks/upgrade.md
          - images.md
          - tasks/back-up.md
          - tasks/back-up-off-site.md
          - tasks/restore.md
          - tasks/restore-to-a-point.md
          - tasks/renew-certificates.md
          - tasks/site-certificate.md
          - tasks/manage-operators.md
          - tasks/discard-a-cell.md
          - tasks/remove-a-cell.md

      - Watch and repair:
          - runbook.md
          - dashboard.md
          - access-log.md
          - tasks/maintain-a-server.md
          - tasks/replace-a-host.md
          - tasks/free-disk-space.md
          - tasks/run-a-recovery.md
          - tasks/scrub.md
          - tasks/run-a-drill.md
          - tasks/verify-the-audit-log.md

      - Work on SPARE:
          - contributing.md
  - Reference:
      - Operating:
          - reference/commands.md
          - reference/configuration.md
          - health.md
          - reference/events.md
          - reference/metrics.md
          - reference/files.md
          - reference/growth.md
          - reference/state-files.md
          - reference/archive.md
          - reference/control-socket.md
          - reference/isolation.md
          - reference/saved-machines.md
          - reference/disk-checks.md
          - reference/baselines.md

      - Services and programs:
          - reference/service-description.md
          - service-environment.md
          - database-limits.md
          - redis.md
          - reference/python-api.md
          - reference/wrapper-protocol.md
  - Explanation:
      - The ideas:
          - how-it-works.md
          - concepts.md
          - threat-model.md
          - best-effort.md
          - outside.md
          - performance.md

      - The protocols:
          - protocol.md
          - byzantine-protocol.md
          - postgresql-rules.md

      - The code:
          - architecture.md
          - decisions.md
