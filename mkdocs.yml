site_name: Rejection sampling for Megatron GPT models
docs_dir: docs
theme:
  name: material
  font: false # no fonts from elsewhere
  features: [navigation.footer, content.code.copy]
plugins: [search]
markdown_extensions:
  - admonition
  - def_list
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences
exclude_docs: "*.py"
nav:
  - index.md
  - first_run.md
  - install.md
  - your_task.md
  - reward_model.md
  - rewards.md
  - tools.md
  - prompts.md
  - models.md
  - training.md
  - datasets.md
  - many_gpus.md
  - python.md
  - reference.md
  - coming_from.md
  - how_it_works.md
  - benchmarks.md
  - hardware.md
  - settings.md
  - troubleshooting.md
validation: { omitted_files: warn, unrecognized_links: warn, anchors: warn }
