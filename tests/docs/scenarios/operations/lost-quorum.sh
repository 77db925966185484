# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:3 eu-west:1
sed -i 's/us-east-2/us-east-4/; s/us-east-3/us-east-5/' regions.toml
start_cluster
write_data before
atoll digest --wait 60

# The survivor misses writes that have reached the other region. Then the majority is lost.
stop_node us-east-1
on us-east-4 write_data missed
on us-east-4 atoll put missed important value --consistency global_quorum
atoll digest --wait 60 --endpoint "$(endpoint_of us-east-4)"
lose_node us-east-4
stop_node us-east-5 KILL
start_node us-east-1
eventually curl -fsS "$(endpoint_of us-east-1)/health/live"
fails . atoll put before blocked value

prints 'only replica' step 'node recover' 'https://us-east-1=>http://127.0.0.1'
fails 'pass --yes' atoll node recover us-east-4 us-east-5
atoll node recover us-east-4 us-east-5 --yes
atoll put before resumed value
prints equal atoll digest --wait 600
has_data before missed
prints '^value$' atoll get missed important

# A lost node that returns is fenced.
start_node us-east-5
eventually responds 503 "$(endpoint_of us-east-5)/v1/data/before/registers/key-01" -H 'Atoll-Consistency: eventual'
stop_node us-east-5
mv data/us-east-5 fenced
rm us-east-5.log

add_node us-east-4 us-east-1
add_node us-east-5 us-east-1
atoll verify
atoll node check destroy us-east-5
on us-east-5 has_data before missed
