# The documentation as a site: `make docs`. Pages are the repository's own files, gathered by hooks.py.
site_name: midway_hub
site_description: One network that knows what is in a video and how it moves.
docs_dir: pages
site_dir: ../../site
use_directory_urls: false      # the site opens from a folder, too
hooks: [hooks.py]
theme:
  name: material
  font: false                  # nothing is fetched from elsewhere
  features: [navigation.tabs, navigation.top, navigation.indexes, content.code.copy, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal, accent: deep orange, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal, accent: deep orange, toggle: {icon: material/weather-sunny, name: Light}}
extra_css: [wide.css]
extra:
  repository: https://github.com/org/midway
  polyfills: [iframe-worker.js]
plugins:
  - search
  - offline
  - mkdocs-jupyter: {include: ["*.ipynb"], ignore_h1_titles: true, cache: false}
  - mkdocstrings:
      handlers:
        python:
          paths: [../..]
          options:
            docstring_style: google
            show_root_heading: true
            show_root_full_path: true
            show_source: false
            merge_init_into_class: true
            inherited_members: true
            separate_signature: true
            show_signature_annotations: true
            signature_crossrefs: true
            members_order: source
            filters: ["!^_"]
            heading_level: 2
markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.snippets
  - tables
  - toc: {permalink: true}
validation: {links: {not_found: warn, anchors: warn, unrecognized_links: warn, absolute_links: warn}, nav: {omitted_files: ignore, not_found: warn}}
nav:
  - Start: index.md
  - Examples:
      - examples/README.md
      - Features of a folder: examples/features.ipynb
      - Flow of a video: examples/flow.ipynb
      - See motion: examples/motion.ipynb
      - A classifier on your own labels: examples/classify.ipynb
      - Finetune flow: examples/finetune_flow.ipynb
      - Pretrain on your own videos: examples/pretrain.ipynb
      - A backbone in transformers: examples/transformers.ipynb
      - Measure a network: examples/evaluate.ipynb
  - Use it:
      - Guide: docs/guide.md
      - Checkpoints: docs/checkpoints.md
      - Troubleshooting: docs/troubleshooting.md
  - Train and measure:
      - Training: docs/training.md
      - Data of your own: docs/data.md
      - Other methods: docs/relatives.md
      - Evaluation: docs/evaluation.md
      - Numbers: docs/numbers.md
  - Develop:
      - Architecture: docs/architecture.md
      - Add a method, a data set, a checkpoint: docs/extending.md
      - "The lesson: from correlation to motion latents": examples/lesson.ipynb
      - Contributing: CONTRIBUTING.md
      - Security: SECURITY.md
      - Changes: CHANGELOG.md
  - Reference: []
