# The documentation site, built by Zensical: `make docs`. The order of its pages is in docs/.nav.yml.
site_name: Outrider
site_dir: out/site
use_directory_urls: false
theme:
  font: false  # nothing is loaded from other hosts
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
plugins: [search, awesome-nav]
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - sane_lists  # a numbered list keeps its numbers after a block of code
  - toc: {permalink: true}
