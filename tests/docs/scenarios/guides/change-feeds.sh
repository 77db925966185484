# shellcheck shell=bash
# The tutorial's `sh` blocks are run by docs.py.
configure us-east:1
start_cluster
atoll placement create us us-east
atoll namespace put orders --placement us

for namespace in catalog orders; do
  atoll put "$namespace" apple red
  atoll watch "$namespace" --from snapshot --consumer "$namespace-indexer" --no-follow
done
prints catalog-indexer atoll consumer list
prints orders-indexer atoll consumer list --placement us
