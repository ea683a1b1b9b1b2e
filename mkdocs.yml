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
  - install.md
  - how_it_works.md
  - The model class:
      - reference/model_class.md
      - guides/own_loss.md
      - guides/own_loop.md
      - reference/nemo_interface.md
  - Guides:
      - Getting started:
          - guides/first_run.md
          - guides/your_task.md
          - guides/python.md
      - Data:
          - guides/prompts.md
          - guides/sft.md
          - guides/distillation.md
      - Rewards:
          - guides/reward_function.md
          - guides/reasoning.md
          - guides/reward_model.md
      - Tasks:
          - guides/math.md
          - guides/code.md
          - guides/classification.md
          - guides/extraction.md
          - guides/function_calling.md
          - guides/agent.md
      - Serving and scaling:
          - guides/export.md
          - guides/serving.md
          - guides/slurm.md
      - Migrating:
          - guides/openai.md
          - guides/nemo_aligner.md
          - coming_from.md
  - Reference:
      - Interfaces:
          - reference/flags.md
          - reference/settings.md
          - reference/python_api.md
          - reference/compatibility.md
      - Runs:
          - reference/training.md
          - reference/decisions.md
          - reference/evaluation.md
          - reference/running.md
      - Data:
          - reference/prompts.md
          - reference/limits.md
          - reference/sft.md
          - reference/labels.md
          - reference/datasets.md
      - Rewards:
          - reference/rewards.md
          - reference/graders.md
          - reference/reward_models.md
          - reference/openai.md
          - reference/tools.md
      - Models:
          - reference/models.md
          - reference/export.md
          - reference/servers.md
      - Hardware:
          - reference/parallelism.md
          - reference/cluster.md
          - hardware.md
          - benchmarks.md
  - troubleshooting.md
validation: { omitted_files: warn, unrecognized_links: warn, anchors: warn }
