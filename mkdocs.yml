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
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: blue grey
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: blue grey
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
extra_css: [theme/extra.css]
exclude_docs: theme/requirements.txt
hooks: [tests/manual/site_hooks.py]
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}
validation:
  nav: {omitted_files: warn}
  links: {anchors: warn}
nav:
  - Overview: index.md
  - Tutorial: tutorial.md
  - Runbook: runbook.md
  - Guides:
      - guides/install.md
      - guides/operate.md
      - guides/usage.md
      - guides/security.md
      - guides/backup.md
      - guides/distance.md
      - guides/migrate.md
      - guides/kubernetes.md
      - guides/helm.md
      - guides/ec2.md
      - guides/nginx.md
      - guides/python.md
      - guides/recipes.md
      - guides/clients.md
  - Reference:
      - reference/guarantees.md
      - reference/raftd.md
      - reference/proxyd.md
      - reference/clientctl.md
      - reference/bench.md
      - reference/python.md
      - reference/metrics.md
      - reference/etcd-api.md
      - reference/formats.md
      - reference/glossary.md
  - Design:
      - design/architecture.md
      - design/serving.md
      - design/decisions.md
      - design/benchmarks.md
      - design/evidence.md
      - design/hazards.md
      - design/torture.md
      - design/contributing.md
