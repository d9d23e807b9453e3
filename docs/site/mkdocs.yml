# The documentation as a site: `make docs`. Pages are the repository's own files, gathered by hooks.py.
site_name: midway_hub
site_description: Optical flow, segmentation, point tracks, embeddings and motion latents for video.
docs_dir: pages
site_dir: ../../site
use_directory_urls: false      # so that the site also opens without a server
hooks: [hooks.py]
theme:
  name: material
  font: false                  # load nothing from other hosts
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
  - Home: index.md
  - Manual:
      - Installation: docs/installation.md
      - The tasks: docs/guide.md
      - The network: docs/network.md
      - Training on features: docs/datasets.md
      - Finetuning: docs/finetuning.md
      - Pretraining: docs/training.md
      - Results: docs/numbers.md
  - Topics:
      - Inputs and outputs: docs/files.md
      - Public datasets: docs/public_datasets.md
      - Checkpoints: docs/checkpoints.md
      - Deployment: docs/deployment.md
      - The model: docs/model.md
      - The paper's recipe: docs/paper.md
      - Training data: docs/data.md
      - Many GPUs: docs/clusters.md
      - Baselines: docs/baselines.md
      - Evaluation: docs/evaluation.md
      - Further measurements: benchmarks/README.md
      - Experimental features: docs/experimental.md
      - Troubleshooting: docs/troubleshooting.md
      - Glossary: docs/glossary.md
      - Changelog: CHANGELOG.md
  - Notebooks:
      - examples/README.md
      - Optical flow: examples/flow.ipynb
      - Segmentation: examples/segment.ipynb
      - Points and objects: examples/tracking.ipynb
      - Embeddings: examples/features.ipynb
      - The paper's network: examples/midway.ipynb
  - Develop:
      - Architecture: docs/architecture.md
      - Extending: docs/extending.md
      - Contributing: CONTRIBUTING.md
      - Releasing: docs/releasing.md
      - Security: SECURITY.md
  - Reference: []
