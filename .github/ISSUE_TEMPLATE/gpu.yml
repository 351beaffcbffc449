name: GPU report
description: Tell us how Murmur runs on your card, whether it works or not.
title: "GPU report: "
body:
  - type: textarea
    id: report
    attributes:
      label: Report
      description: Run `murmur doctor --report gpu.txt`, and paste that file. It names your processor and your card, but no folder or address.
      render: text
    validations:
      required: true
  - type: input
    id: system
    attributes:
      label: System
      placeholder: Ubuntu 24.04 under WSL2, in a laptop
  - type: textarea
    id: remarks
    attributes:
      label: Remarks
      description: If the command crashed, add its last lines. Say so if the card is overclocked, or if other programs used it.
