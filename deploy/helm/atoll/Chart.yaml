apiVersion: v2
name: atoll
description: An active-active, multi-region, S3-compatible store. Deploys a StatefulSet per region.
type: application
version: 1.1.0
# Also the default for image.tag.
appVersion: "1.1.0"
# Required for StatefulSet start ordinals and the preStop sleep action.
kubeVersion: ">=1.31.0-0"
