# shellcheck shell=bash
configure us-east:1 eu-west:1
start_cluster
atoll put shop greeting hello --endpoint http://127.0.0.1:8102

prints '"http://127.0.0.1:8102"' step 'v1/topology'
prints '^hello$' step 'registers/greeting' 'curl=>curl -sS'
prints '^atoll-region: eu-west' step 'registers/greeting' 'curl=>curl -sSi'
prints '"eu-west-1"' step 'cluster/workers'

responds 404 -H 'Atoll-Target: nowhere' http://127.0.0.1:8101/v1/topology
stop_node eu-west-1
responds 503 -H 'Atoll-Target: eu-west' http://127.0.0.1:8101/v1/topology
