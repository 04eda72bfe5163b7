# The configuration of Zensical, in the format of MkDocs. Build with `python -m zensical build`.
site_name: mlscale
site_dir: build/site

# The site has the layout of the repository, so the same relative links work in both. It includes
# only the pages, their images and the kinds of source files that they link to.
docs_dir: .
use_directory_urls: false
exclude_docs: |
  *
  !*/
  !/README.md
  !/CHANGELOG.md
  !/CONTRIBUTING.md
  !/benchmarks/RESULTS.md
  !/benchmarks/results/*.csv
  !/docs/**/*.md
  !/docs/images/*
  !/examples/**/*.py
  !/mlscale/**/*.csv
  !/mlscale/**/*.md
  !/mlscale/**/*.py
  !/mlscale/**/*.toml
  !/tests/**/*.py

theme:
  font: false # web fonts would load from another host
  features: [content.code.copy, navigation.footer, search.highlight]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false # read the source without importing it
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

markdown_extensions:
  - docs.site_extension:SiteExtension
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # GitHub's anchors keep repeated hyphens, e.g. those of a flag.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

validation:
  invalid_links: true
  invalid_link_anchors: true

# Paths are relative to the repository. An entry without a title has that of its page.
nav:
  - Home: README.md
  - Contents: docs/README.md
  - Guides:
      - docs/guides/probe.md
      - docs/guides/quantize.md
      - docs/guides/decentralized.md
      - docs/guides/custom_method.md
      - docs/guides/two_machines.md
      - docs/guides/frameworks.md
      - docs/guides/pipeline.md
      - docs/guides/custom_model.md
      - docs/guides/batch_size.md
      - docs/guides/quality_gates.md
      - docs/guides/tokenizers.md
      - docs/guides/adapt_encoder.md
      - docs/guides/evaluate_atari.md
      - docs/guides/atari_ci_matrix.md
      - docs/guides/train_atari.md
      - docs/guides/exploration.md
      - docs/guides/locomotion.md
      - docs/guides/quality_diversity.md
  - Reference:
      - All commands:
          - docs/reference/installation.md
          - docs/reference/configuration.md
          - docs/reference/results.md
          - docs/reference/python.md
          - docs/reference/api.md
          - docs/reference/ci.md
          - docs/reference/trackers.md
          - docs/reference/sweeps.md
          - docs/reference/statistics.md
      - Models and data:
          - docs/reference/custom_tasks.md
          - docs/reference/trained_models.md
          - docs/reference/finetuning.md
          - docs/reference/data.md
          - docs/reference/held_out.md
      - Hardware:
          - docs/reference/devices.md
          - docs/reference/multi_node.md
          - docs/reference/fsdp.md
      - quant:
          - docs/reference/quant.md
          - docs/reference/quant_checkpoints.md
          - docs/reference/quant_export.md
          - docs/reference/quant_experts.md
          - docs/reference/quant_tasks.md
          - docs/reference/quant_gguf.md
          - docs/reference/quant_onnx.md
          - docs/reference/quant_onnx_files.md
          - docs/reference/quant_outputs.md
          - docs/reference/quant_sentence_transformers.md
          - docs/reference/quant_large_models.md
          - docs/reference/quant_training.md
          - docs/reference/quant_recipe.md
      - decentral:
          - docs/reference/decentral.md
          - docs/reference/topologies.md
          - docs/reference/custom_methods.md
          - docs/reference/imagenet.md
          - docs/reference/slow_links.md
          - docs/reference/frameworks.md
      - batch:
          - docs/reference/batch.md
      - interlock:
          - docs/reference/interlock.md
          - docs/reference/interlock_models.md
          - docs/reference/interlock_api.md
      - tokenize:
          - docs/reference/tokenize.md
          - docs/reference/tokenize_encoding.md
      - pretrain:
          - docs/reference/pretrain.md
          - docs/reference/continued_pretraining.md
          - docs/reference/encoder_export.md
      - atari, rl:
          - docs/reference/atari.md
          - docs/reference/atari_environments.md
          - docs/reference/score_logs.md
          - docs/reference/rl.md
          - docs/reference/atari_training.md
      - qd:
          - docs/reference/qd.md
          - docs/reference/qd_tasks.md
          - docs/reference/qd_study.md
      - walk:
          - docs/reference/walk.md
          - docs/reference/walk_robots.md
          - docs/reference/walk_deployment.md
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
      - docs/platform_testing.md
      - docs/releasing.md
      - CHANGELOG.md
