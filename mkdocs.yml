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
  - your_task.md
  - install.md
  - Recipes:
      - recipes/math.md
      - recipes/reward_model.md
      - recipes/code.md
      - recipes/function_calling.md
      - recipes/agent.md
      - recipes/distillation.md
      - recipes/nemo_aligner.md
      - recipes/several_gpus.md
  - Reference:
      - training.md
      - running.md
      - rewards.md
      - classification.md
      - prompts.md
      - tools.md
      - datasets.md
      - models.md
      - trained_model.md
      - many_gpus.md
      - cluster.md
      - python.md
      - reference.md
      - flags.md
      - settings.md
      - troubleshooting.md
  - Background:
      - how_it_works.md
      - coming_from.md
      - coming_from_openai.md
      - benchmarks.md
      - hardware.md
validation: { omitted_files: warn, unrecognized_links: warn, anchors: warn }
