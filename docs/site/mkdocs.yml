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

# A page that is missing here appears under "More".
nav:
  - Home: README.md
  - Get started:
      - docs/http-tutorial.md
      - docs/tutorial.md
      - docs/install.md
      - docs/concepts.md
      - docs/guarantees.md
  - Write a service:
      - docs/client.md
      - docs/jobs.md
      - docs/tasks.md
      - docs/keys.md
      - docs/frameworks.md
      - docs/task-libraries.md
      - docs/queue-consumer.md
      - docs/commands.md
      - docs/serving.md
      - docs/load.md
      - docs/running-work.md
      - docs/web.md
      - docs/stored.md
      - docs/recipes.md
      - docs/fencing.md
      - docs/testing.md
      - docs/adoption.md
      - docs/protocol.md
  - Run a cluster:
      - docs/deployment.md
      - docs/worker-deployment.md
      - docs/web-deployment.md
      - docs/security.md
      - docs/backup.md
      - docs/upgrade.md
      - docs/runbook.md
  - Operate a fleet:
      - docs/draining.md
      - docs/operations.md
      - docs/balancing.md
      - docs/failures.md
      - docs/placement.md
  - Reference:
      - docs/api.md
      - docs/cli.md
      - docs/configuration.md
      - docs/metrics.md
      - docs/reference/limits.md
      - docs/reference/protocol.md
      - docs/reference/kit.md
      - docs/reference/inferred-stops.md
      - docs/reference/hooks.md
      - docs/reference/middleware.md
      - docs/reference/stored.md
      - docs/reference/local.md
      - docs/reference/cluster.md
      - docs/reference/operations.md
      - bench/README.md
      - CHANGELOG.md
  - Python reference:
      - docs/python.md
      - shard_coordinator: client/shard_coordinator/__init__.py
      - asgi: client/shard_coordinator/asgi/__init__.py
      - stored: client/shard_coordinator/stored/__init__.py
      - fencing: client/shard_coordinator/fencing/__init__.py
      - fencing.keyvalue: client/shard_coordinator/fencing/keyvalue.py
      - fencing.objects: client/shard_coordinator/fencing/objects.py
      - blocking: client/shard_coordinator/blocking.py
      - testing: client/shard_coordinator/testing/__init__.py
      - errors: client/shard_coordinator/errors.py
      - views: client/shard_coordinator/views.py
  - Change the code:
      - docs/contributing.md
      - docs/releasing.md
      - Design:
          - docs/design/overview.md
          - docs/design/ownership.md
          - docs/design/balancing.md
          - docs/design/scaling.md
          - docs/design/consensus.md
          - docs/design/http.md
          - docs/design/client.md
          - docs/design/dashboard.md
