# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:3 eu-west:1
start_cluster
atoll placement create both us-east eu-west --partitions 4
write_data patients --placement both
prints 'eu-west +active' atoll region list --placement both
atoll status --placement both
prints us-east-3 atoll node list --placement both
prints placement/both atoll worker list

# A paused link also stops the placement's replication.
atoll link pause eu-west
atoll put patients paused value
fails . atoll digest --placement both
atoll link resume eu-west
atoll digest --wait 60

# lose_engine NODE...: restarts the nodes without the directory of the placement's engine.
lose_engine() {
  local node
  for node in "$@"; do stop_node "$node"; done
  for node in "$@"; do
    rm -r "data/$node"/placements/both-*
    start_node "$node"
  done
  wait_until_ready "$@"
}

# Requests for the placement can fail on a node until this probe succeeds.
wait_for_engine() { eventually curl -fsS "$(endpoint_of "$1")/health/region?partial=503"; }

# The other nodes replace the replicas of one node.
atoll node check destroy us-east-2
lose_engine us-east-2
has_data patients
wait_for_engine us-east-2
on us-east-2 has_data patients

# A majority loses the directory.
atoll node check destroy us-east-3 --wait
lose_engine us-east-2 us-east-3
atoll node recover us-east-2 us-east-3 --placement both --yes
atoll put patients recovered value
has_data patients
wait_for_engine us-east-3
on us-east-3 has_data patients

# A single-node region resyncs from the other member.
atoll status
lose_engine eu-west-1
atoll digest --wait 60
on eu-west-1 has_data patients
atoll verify
