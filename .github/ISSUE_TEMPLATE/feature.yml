name: Feature
description: You need something that Tidegate cannot do.
labels: [enhancement]
body:
  - type: textarea
    id: need
    attributes:
      label: What do you want to achieve?
      description: For a limit, name the callers, the quota, the window and the regions.
    validations:
      required: true
  - type: textarea
    id: today
    attributes:
      label: What do you do today instead?
