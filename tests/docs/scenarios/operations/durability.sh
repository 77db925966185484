# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:3
mkdir /mnt/hdd1 /mnt/hdd2
set_option us-east-3 'disks = [{ path = "/mnt/hdd1" }, { path = "/mnt/hdd2" }]'
start_cluster
write_data before
eventually prints 'survives 2 more node failures' step 'atoll status'

# No other node can be stopped or destroyed while a node is down.
stop_node us-east-3 KILL
write_data degraded
fails 'NOT safe' step 'check stop us-east-2#1'
fails 'NOT safe' atoll node check destroy us-east-2
prints 'survives 1 more node failure' atoll status

# The data is readable after an operation that the check has allowed.
start_node us-east-3
prints 'is safe' step 'check stop us-east-2 --wait'
stop_node us-east-2
on us-east-3 has_data before degraded
start_node us-east-2
atoll node check stop us-east-3 --wait

prints 'is safe' step 'check destroy us-east-3:'
rm -r /mnt/hdd1/*
on us-east-3 has_data before degraded
atoll verify
eventually prints 'survives 2 more node failures' atoll status
responds 200 "$(endpoint_of us-east-1)/health/durability"
