site_name: mlscale
site_dir: build/site

# The site has the layout of the repository, so the same relative links work in both.
use_directory_urls: false
hooks: [docs/site_hooks.py]
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md, benchmarks/RESULTS.md]

theme:
  name: material
  font: false # web fonts would load from another host
  features: [content.code.copy, navigation.footer, search.highlight]

plugins: [search]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# Paths are relative to the repository.
nav:
  - Home: README.md
  - Contents: docs/README.md
  - Guides:
      - Find the layers that int8 degrades: docs/guides/probe.md
      - Export an int8, 4-bit or GGUF model: docs/guides/quantize.md
      - Decentralized SGD: docs/guides/decentralized.md
      - Benchmark your own algorithm: docs/guides/custom_method.md
      - Train on two machines: docs/guides/two_machines.md
      - Gossip in Trainer, Lightning and Accelerate: docs/guides/frameworks.md
      - Pipeline parallelism: docs/guides/pipeline.md
      - Use your model and data: docs/guides/custom_model.md
      - Choose a batch size: docs/guides/batch_size.md
      - Fail a CI job on a bad result: docs/guides/quality_gates.md
      - Train and compare tokenizers: docs/guides/tokenizers.md
      - Adapt an encoder to your text: docs/guides/adapt_encoder.md
      - Evaluate an Atari agent: docs/guides/evaluate_atari.md
      - Train an Atari agent: docs/guides/train_atari.md
      - Explore with sparse rewards: docs/guides/exploration.md
      - Train a quadruped to walk: docs/guides/locomotion.md
      - Run a quality-diversity search: docs/guides/quality_diversity.md
  - Reference:
      - All commands:
          - Installation: docs/reference/installation.md
          - Configuration: docs/reference/configuration.md
          - Run directories and results: docs/reference/results.md
          - Python API: docs/reference/python.md
          - CI and clusters: docs/reference/ci.md
          - Trackers: docs/reference/trackers.md
          - Confidence intervals: docs/reference/statistics.md
      - Models and data:
          - Custom tasks: docs/reference/custom_tasks.md
          - Trained models: docs/reference/trained_models.md
          - Fine-tuning language models: docs/reference/finetuning.md
          - Input data: docs/reference/data.md
      - Hardware:
          - Devices: docs/reference/devices.md
          - Multi-node training: docs/reference/multi_node.md
          - FSDP2: docs/reference/fsdp.md
      - quant:
          - Probe: docs/reference/quant.md
          - Checkpoints: docs/reference/quant_checkpoints.md
          - Schemes and exports: docs/reference/quant_export.md
          - Task evaluation: docs/reference/quant_tasks.md
          - GGUF: docs/reference/quant_gguf.md
          - Large models: docs/reference/quant_large_models.md
          - Outliers during training: docs/reference/quant_training.md
          - Training recipes: docs/reference/quant_recipe.md
      - decentral:
          - Decentralized training: docs/reference/decentral.md
          - Topologies: docs/reference/topologies.md
          - Custom algorithms: docs/reference/custom_methods.md
          - ResNet-50 on ImageNet: docs/reference/imagenet.md
          - Slow links and unreliable machines: docs/reference/slow_links.md
          - Framework integrations: docs/reference/frameworks.md
      - batch:
          - Adaptive batch sizes: docs/reference/batch.md
      - interlock:
          - Strategies and benchmark: docs/reference/interlock.md
          - Splitting models: docs/reference/interlock_models.md
          - Custom loops: docs/reference/interlock_api.md
      - tokenize:
          - Subword tokenizers: docs/reference/tokenize.md
      - pretrain:
          - Pretraining and fine-tuning: docs/reference/pretrain.md
          - Continued pretraining: docs/reference/continued_pretraining.md
          - Exported encoders: docs/reference/encoder_export.md
      - atari, rl:
          - Atari evaluation: docs/reference/atari.md
          - Your own Atari environment: docs/reference/atari_environments.md
          - Score tables and logs: docs/reference/score_logs.md
          - DQN and exploration: docs/reference/rl.md
      - qd:
          - Algorithms: docs/reference/qd.md
          - Tasks: docs/reference/qd_tasks.md
          - Batch size study: docs/reference/qd_study.md
      - walk:
          - Locomotion: docs/reference/walk.md
          - Custom robots: docs/reference/walk_robots.md
          - Deployment: docs/reference/walk_deployment.md
  - Commands:
      - Overview: docs/cli.md
      - docs/cli/atari.md
      - docs/cli/rl.md
      - docs/cli/qd.md
      - docs/cli/walk.md
      - docs/cli/decentral.md
      - docs/cli/batch.md
      - docs/cli/interlock.md
      - docs/cli/quant.md
      - docs/cli/tokenize.md
      - docs/cli/pretrain.md
      - docs/cli/data.md
      - docs/cli/runs.md
      - docs/cli/doctor.md
  - Results:
      - docs/findings.md
      - docs/reference_results.md
      - benchmarks/RESULTS.md
      - Sources of the Atari scores: mlscale/rl/atari/data/PROVENANCE.md
  - Development:
      - docs/architecture.md
      - CONTRIBUTING.md
      - CHANGELOG.md
