# `make docs` builds this site. hooks.py gives each page its path in the repository.
site_name: Shard Coordinator
docs_dir: ..
site_dir: ../../build/site
exclude_docs: /site/
use_directory_urls: false
strict: true
hooks: [hooks.py]
watch: [../../README.md, ../../CHANGELOG.md, ../../client]

theme:
  name: material
  font: false # the default fonts come from the internet
  features: [content.code.copy, navigation.sections, navigation.footer, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }
extra:
  generator: false

validation:
  links: { absolute_links: warn, anchors: warn, unrecognized_links: warn }

markdown_extensions:
  - sane_lists
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # as on GitHub

plugins:
  - search:
      separator: '[\s\-.,:/=()`]+' # finds `balancer.high_mark` by `high_mark`
  - mkdocstrings:
      handlers:
        python:
          paths: [../../client]
          options:
            docstring_options: { warn_unknown_params: false, warn_missing_types: false } # `**options`
            extensions: [internal_names.py]
            filters: ["!^_"]
            heading_level: 1
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_if_no_docstring: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

# A test compares this with docs/README.md.
nav:
  - Home: README.md
  - Contents: docs/README.md
  - Get started:
      - docs/tutorial.md
      - docs/http-tutorial.md
      - docs/install.md
      - docs/concepts.md
      - docs/guarantees.md
  - Use the coordinator:
      - docs/protocol.md
      - docs/fencing.md
      - docs/adoption.md
      - docs/draining.md
      - docs/operations.md
      - docs/balancing.md
      - docs/failures.md
      - docs/placement.md
  - Run a cluster:
      - docs/deployment.md
      - docs/security.md
      - docs/backup.md
      - docs/upgrade.md
      - docs/runbook.md
  - Write workers:
      - docs/workers/client.md
      - docs/workers/jobs.md
      - docs/workers/tasks.md
      - docs/workers/commands.md
      - docs/workers/serving.md
      - docs/workers/streams.md
      - docs/workers/tracing.md
      - docs/workers/state.md
      - docs/workers/once.md
      - docs/workers/services.md
      - docs/workers/wakes.md
      - docs/workers/transport.md
      - docs/workers/load.md
      - docs/workers/running-work.md
      - docs/workers/frameworks.md
      - docs/workers/worker-deployment.md
      - docs/workers/kit.md
  - Write a web service:
      - docs/web/web.md
      - docs/web/stored.md
      - docs/web/recipes.md
      - docs/web/web-deployment.md
      - docs/web/middleware.md
      - docs/web/stored-reference.md
  - Reference:
      - docs/reference/api.md
      - docs/reference/protocol.md
      - docs/reference/cli.md
      - docs/reference/configuration.md
      - docs/reference/metrics.md
      - docs/reference/operations.md
      - docs/reference/local.md
      - docs/reference/python.md
      - bench/README.md
      - CHANGELOG.md
  - Python reference:
      - shard_coordinator: client/shard_coordinator/__init__.py
      - asgi: client/shard_coordinator/asgi/__init__.py
      - stored: client/shard_coordinator/stored/__init__.py
      - fencing: client/shard_coordinator/fencing/__init__.py
      - fencing.keyvalue: client/shard_coordinator/fencing/keyvalue.py
      - fencing.objects: client/shard_coordinator/fencing/objects.py
      - blocking: client/shard_coordinator/blocking.py
      - testing: client/shard_coordinator/testing/__init__.py
      - errors: client/shard_coordinator/errors.py
      - views: client/shard_coordinator/views/__init__.py
  - Change the code:
      - docs/contributing.md
      - docs/design/overview.md
      - docs/design/ownership.md
      - docs/design/balancing.md
      - docs/design/scaling.md
      - docs/design/consensus.md
      - docs/design/client.md
