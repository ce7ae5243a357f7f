# `make docs` builds the manual. To read it with search: .venv/bin/mkdocs serve
site_name: SPARE
site_dir: var/site
strict: true
exclude_docs: |
  generate.py
  __pycache__/
theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from another host
plugins:
  - search
markdown_extensions:
  - toc:
      permalink: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Overview: index.md
  - Getting started:
      - concepts.md
      - threat-model.md
      - install.md
      - byzantine.md
  - Your service:
      - wrap-your-service.md
      - service-environment.md
      - rehearsal.md
      - best-effort.md
      - front-door.md
      - moving-a-service.md
      - database-limits.md
      - write-an-adapter.md
  - Operating:
      - operations.md
      - images.md
      - dashboard.md
      - health.md
      - runbook.md
  - Reference:
      - reference/configuration.md
      - reference/commands.md
      - reference/events.md
      - reference/metrics.md
      - reference/python-api.md
      - reference/wrapper-protocol.md
      - reference/state-files.md
  - Internals:
      - architecture.md
      - protocol.md
      - byzantine-protocol.md
      - decisions.md
      - performance.md
      - contributing.md
