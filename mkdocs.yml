# `./dev docs` builds this. The navigation is the list in docs/README.md: add new pages there.
site_name: Headwater
site_description: Durable, self-recovering state for AI agents on Apache Kafka
site_dir: build/site
use_directory_urls: false
hooks: [tools/site_hooks.py]
plugins:
  - search:
      separator: '[\s\-.,:;=()\[\]"`/]+' # so that "start" finds hw.start(...)
extra_css: [assets/site.css]
not_in_nav: |
  /decisions/
  /internals/
  /repository/

theme:
  name: material
  font: false # the reader's own; the site loads nothing from other hosts
  icon:
    logo: material/waves
  favicon: assets/icon.svg
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.tabs.sticky
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # as GitHub does

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
