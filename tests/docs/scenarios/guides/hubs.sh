# shellcheck shell=bash
configure us:1 eu:1 oslo:1
start_cluster
oslo=(--endpoint "$(endpoint_of oslo-1)")
eu=(--endpoint "$(endpoint_of eu-1)")
atoll put shop before mesh "${oslo[@]}"

# Turn oslo into a spoke, starting with its hub.
sed -i '/^id = "oslo"$/a hubs = ["us"]' regions.toml
for node in us-1 eu-1 oslo-1; do atoll config reload --endpoint "$(endpoint_of "$node")"; done
atoll put shop after hub "${oslo[@]}"
atoll digest --wait 30
prints mesh atoll get shop before "${eu[@]}"
prints hub atoll get shop after "${eu[@]}"
eventually prints 'oslo via us' atoll status

fails hub atoll region decommission us "${eu[@]}"
