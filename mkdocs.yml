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
          - byzantine.md
          - front-door.md

      - Run your service:
          - wrap-your-service.md
          - rehearsal.md
          - moving-a-service.md
          - write-an-adapter.md

      - Operate a cell:
          - operations.md
          - images.md

      - Watch and repair:
          - dashboard.md
          - health.md
          - runbook.md

      - Work on SPARE:
          - contributing.md
  - Reference:
      - Operating:
          - reference/commands.md
          - reference/configuration.md
          - reference/events.md
          - reference/metrics.md
          - reference/state-files.md

      - Services and programs:
          - reference/service-description.md
          - service-environment.md
          - database-limits.md
          - reference/python-api.md
          - reference/wrapper-protocol.md
  - Explanation:
      - The ideas:
          - how-it-works.md
          - concepts.md
          - threat-model.md
          - best-effort.md
          - performance.md

      - The protocols:
          - protocol.md
          - byzantine-protocol.md

      - The code:
          - architecture.md
          - decisions.md
