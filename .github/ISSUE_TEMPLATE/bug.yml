name: Bug
description: Tidegate does not behave as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report vulnerabilities privately through the **Security** tab. Remove passwords, tokens and callers' keys from what you paste here.
  - type: textarea
    id: problem
    attributes:
      label: What did you do, what did you expect, and what happened?
      description: Steps to reproduce with `tidegate dev` are especially helpful.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `tidegate --version`, and the commit if you built it.
    validations:
      required: true
  - type: input
    id: deployment
    attributes:
      label: Deployment
      description: Regions and nodes, the store, and the gateway or client.
      placeholder: 2 regions of 3 nodes, Redis 7.2 with sentinels, nginx
  - type: textarea
    id: files
    attributes:
      label: Policies and settings
      render: toml
  - type: textarea
    id: log
    attributes:
      label: Node logs and /v1/status output
      render: text
