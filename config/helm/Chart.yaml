apiVersion: v2
name: highwater
description: A cluster of the Highwater message broker
type: application
# The chart's own version. The value `image` selects Highwater's.
version: 0.2.0
# For ordinals that start at 1.
kubeVersion: ">=1.31.0-0"
