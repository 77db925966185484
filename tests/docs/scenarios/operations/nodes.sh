# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:1
start_cluster
write_data before

# Expand a single-node region to three nodes.
configure us-east:3
reload us-east-1
add_node us-east-2 us-east-1
add_node us-east-3 us-east-1
prints us-east-3 atoll node list
on us-east-3 has_data before

# Drain a node, and write while it is down.
atoll node drain us-east-2
atoll node check stop us-east-2 --wait
stop_node us-east-2
write_data drained
start_node us-east-2
wait_until_ready us-east-2
atoll node add us-east-2

# Replace two nodes under their names, one directly after the other.
atoll node check destroy us-east-2 --wait
lose_node us-east-2
atoll node remove us-east-2
add_node us-east-2 us-east-1
atoll node check destroy us-east-1 --wait
lose_node us-east-1
on us-east-2 atoll node remove us-east-1
add_node us-east-1 us-east-2
has_data before drained

# Replace a working node by adding its successor first.
fails fewer-replicas atoll node remove us-east-2
configure us-east:4
reload us-east-{1,2,3}
add_node us-east-4 us-east-1
atoll node remove us-east-2
atoll node check destroy us-east-2
eventually responds 503 "$(endpoint_of us-east-2)/v1/data/before/registers/key-01"
lose_node us-east-2
sed -i -z 's/\[\[region.node\]\]\nid = "us-east-2"[^[]*//' regions.toml
reload us-east-{1,3,4}
fails 'not a member' atoll node remove us-east-2
on us-east-4 has_data before drained
atoll status
lose_node us-east-{1,3,4}

# A development cluster with three nodes.
configure us-east:1
atoll dev --nodes 3 >dev.log 2>&1 &
eventually atoll health --endpoint http://127.0.0.1:8301
prints us-east-3 atoll node list --endpoint http://127.0.0.1:8301
