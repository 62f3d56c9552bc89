# `make docs` builds the manual into build/site.
site_name: raftd
site_dir: build/site
theme:
  name: material
  font: false  # it would be loaded from another site
  icon: {logo: material/database-sync}
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.top
    - search.highlight
    - toc.follow
    - toc.integrate  # a second sidebar would leave too little width for commands
  palette:
    - media: "(prefers-color-scheme)"
      toggle: {icon: material/brightness-auto, name: Switch to light mode}
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      toggle: {icon: material/weather-sunny, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle: {icon: material/weather-night, name: Follow the system's mode}
extra_css: [theme/extra.css]
exclude_docs: |
  theme/requirements.txt
  *.py
  __pycache__/
hooks: [docs/generators/site_hooks.py]
markdown_extensions:
  - pymdownx.highlight: {default_lang: bash}  # for indented blocks
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 4}  # level 4 has the methods of the Python API
validation:
  nav: {omitted_files: warn}
  links: {anchors: warn}
nav:
  - Overview: index.md
  - Tutorial: tutorial.md
  - Concepts: concepts.md
  - Runbook: runbook.md
  - Changelog: changelog.md
  - Set up:
      - Five machines: guides/install.md
      - Containers: guides/containers.md
      - Helm: guides/helm.md
      - EC2: guides/ec2.md
      - Zones and regions: guides/distance.md
      - Proxies and NGINX: guides/proxy.md
  - Run:
      - Operation: guides/operate.md
      - Members: guides/members.md
      - Measuring: guides/measure.md
      - Slow members: guides/slow-members.md
      - Misbehaving clients: guides/misbehaving-clients.md
      - Security: guides/security.md
      - Backup: guides/backup.md
      - Upgrade notes: guides/upgrade-notes.md
  - Replace an etcd:
      - Migration: guides/migrate.md
      - Kubernetes' etcd: guides/kubernetes.md
  - Write programs:
      - Python: guides/python.md
      - Recipes: guides/recipes.md
      - Other clients: guides/clients.md
      - Generated stubs: guides/stubs.md
  - Reference:
      - reference/guarantees.md
      - reference/etcd-api.md
      - reference/limits.md
      - reference/platforms.md
      - raftd: reference/raftd.md
      - proxyd: reference/proxyd.md
      - clientctl: reference/clientctl.md
      - bench: reference/bench.md
      - Python API: reference/python.md
      - Metrics: reference/metrics.md
      - reference/formats.md
      - reference/special-cases.md
      - reference/versions.md
      - reference/glossary.md
  - Design:
      - design/architecture.md
      - design/decisions.md
      - design/benchmarks.md
      - design/evidence.md
