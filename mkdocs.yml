# `make docs` builds the manual. To read it with search: .venv/bin/mkdocs serve
site_name: SPARE
site_dir: var/site
strict: true
exclude_docs: |
  /*.py
  *.diagram
  __pycache__/
not_in_nav: /redis.md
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
  - Start:
      - Does SPARE fit my service?: index.md
      - tutorial.md
      - how-it-works.md
      - install.md
  - Serve:
      - serve/wrap.md
      - serve/kept-servers.md
      - serve/compose.md
      - serve/containers.md
      - serve/java.md
      - serve/go.md
      - serve/databases.md
      - serve/mail-calls-jobs.md
      - serve/background.md
      - serve/environment.md
      - serve/postgresql.md
      - serve/postgresql-transactions.md
      - serve/nfs.md
      - serve/fabric.md
      - serve/move-data.md
      - serve/adapter.md
  - Operate:
      - operate/deploy.md
      - operate/address.md
      - operate/monitor.md
      - operate/backup.md
      - operate/standby.md
      - operate/settings-and-images.md
      - operate/upgrade.md
      - operate/hosts.md
      - operate/keys.md
      - operate/drills.md
      - operate/host-recovery.md
      - operate/runbook.md
  - Understand:
      - threat-model.md
      - byzantine.md
      - performance.md
      - sources.md
      - glossary.md
  - Reference:
      - Commands and files:
          - reference/commands.md
          - reference/configuration.md
          - reference/service-description.md
          - reference/events.md
          - reference/metrics.md
          - reference/python-api.md
          - reference/limits.md
      - Wrapped services:
          - reference/wrapping.md
          - reference/htaccess.md
          - reference/rehearsals.md
          - reference/compose.md
          - reference/containers.md
          - reference/java.md
          - reference/go.md
          - reference/environment.md
          - reference/streams.md
          - reference/state-directories.md
          - reference/databases.md
          - reference/redis.md
          - reference/mail-and-calls.md
          - reference/jobs.md
          - reference/gateway.md
          - reference/background.md
          - reference/move-data.md
      - PostgreSQL, NFS and adapters:
          - reference/postgresql.md
          - reference/postgresql-transactions.md
          - reference/postgresql-sessions.md
          - reference/nfs.md
          - reference/fabric.md
          - reference/adapter.md
      - Operation:
          - reference/installation.md
          - reference/sizing.md
          - reference/deployments.md
          - reference/fronts.md
          - reference/proxy.md
          - reference/status.md
          - reference/monitoring.md
          - reference/backups.md
          - reference/standbys.md
          - reference/images.md
          - reference/upgrades.md
          - reference/hosts.md
          - reference/keys.md
          - reference/drills.md
      - Untrusted hosts:
          - reference/byzantine.md
          - reference/byzantine-faults.md
          - reference/host-recovery.md
          - reference/selective-execution.md
          - reference/tentative-execution.md
          - reference/tpm-modes.md
  - Internals:
      - internals/index.md
      - internals/architecture.md
      - internals/contributing.md
      - internals/decisions.md
      - internals/terms.md
      - internals/trusted-base.md
      - internals/benchmarks.md
      - Rules:
          - internals/rules.md
          - The default mode:
              - internals/rules/assumptions.md
              - internals/rules/agreement.md
              - internals/rules/voting.md
              - internals/rules/reads.md
              - internals/rules/groups.md
              - internals/rules/checked-requests.md
              - internals/rules/faults.md
              - internals/rules/membership.md
              - internals/rules/planned-work.md
              - internals/rules/recovery.md
              - internals/rules/clean-disks.md
              - internals/rules/outside.md
              - internals/rules/daemons.md
              - internals/rules/kept-servers.md
              - internals/rules/streams.md
              - internals/rules/replaceable-servers.md
              - internals/rules/versions.md
          - pbft and rebft:
              - internals/rules/pbft-assumptions.md
              - internals/rules/pbft-ordering.md
              - internals/rules/pbft-views.md
              - internals/rules/pbft-checkpoints.md
              - internals/rules/pbft-passive-servers.md
              - internals/rules/pbft-execution.md
              - internals/rules/pbft-selective.md
              - internals/rules/pbft-tentative.md
              - internals/rules/pbft-attestation.md
              - internals/rules/pbft-reads.md
              - internals/rules/pbft-recovery.md
              - internals/rules/pbft-keys.md
              - internals/rules/pbft-hosts.md
              - internals/rules/pbft-pacing.md
              - internals/rules/pbft-planned-work.md
              - internals/rules/standby.md
          - internals/rules/postgresql.md
          - internals/rules/postgresql-concurrency.md
      - Design:
          - internals/design/wrapped-services.md
          - internals/design/gateway.md
          - internals/design/operations.md
          - internals/design/images.md
          - internals/design/saved-machines.md
          - internals/design/disk-checks.md
          - internals/design/growth.md
          - internals/design/standby.md
          - internals/design/fabric.md
      - Formats:
          - internals/formats/files.md
          - internals/formats/state-files.md
          - internals/formats/file-stores.md
          - internals/formats/nfs-rows.md
          - internals/formats/records.md
          - internals/formats/archive.md
          - internals/formats/control-socket.md
          - internals/formats/wrapper-protocol.md
