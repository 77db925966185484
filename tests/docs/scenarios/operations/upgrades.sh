# Only one release is available here, so the cluster starts unfinalized and restarts that release.
# shellcheck shell=bash
configure us-east:1 eu-west:1
printf '\n[[backup]]\nname = "main"\nregion = "us-east"\ntarget = "/mnt/backup"\n' >>regions.toml
start_node us-east-1 --start-empty
wait_until_ready us-east-1
atoll put shop greeting hello
# Without the option, this node would finalize the cluster if it recorded the first region list.
start_node eu-west-1 --start-empty
wait_until_ready eu-west-1
eventually curl -fsS http://127.0.0.1:8102/health/region

# The nodes restart in turn.
atoll status
atoll backup create
for node in us-east-1 eu-west-1; do
  atoll storage status --endpoint "$(endpoint_of $node)"
  atoll node check stop $node --wait --endpoint "$(endpoint_of $node)"
  stop_node $node
  start_node $node
  wait_until_ready $node
done
prints 'can still be downgraded' step 'upgrade status'

# Finalization needs every node, and is safe to repeat.
stop_node eu-west-1
fails eu-west-1 step 'upgrade finalize'
prints blocked atoll upgrade status --json
start_node eu-west-1
wait_until_ready eu-west-1
step 'upgrade finalize'
step 'upgrade finalize'
prints finalized atoll upgrade status --json --endpoint "$(endpoint_of eu-west-1)"
prints '^hello$' atoll get shop greeting --endpoint "$(endpoint_of eu-west-1)"
