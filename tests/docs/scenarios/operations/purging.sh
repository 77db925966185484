# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:1 eu-west:1
start_cluster
atoll put shop price 42
atoll digest --wait 60

# An unreachable region blocks purging, and still applies the delete when it returns.
stop_node eu-west-1
atoll delete shop price
eventually prints 'us-east-1: purging is blocked by eu-west: 1 tombstone' atoll status
start_node eu-west-1
eventually prints '^atoll_purge_waiting_rows.* 0$' curl -fsS "$(endpoint_of us-east-1)/metrics"
atoll digest --wait 60
on eu-west-1 fails 'no register' atoll get shop price
