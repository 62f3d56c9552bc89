# `make docs` builds the manual into build/site. The navigation comes from the README's table of contents.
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
