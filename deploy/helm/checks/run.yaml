# Values for scripts/ci/check-chart --run: a three-node region and a single-node region.
regions:
  - {id: us-east, nodes: 3}
  - {id: eu-west, nodes: 1}
partitions: 16
