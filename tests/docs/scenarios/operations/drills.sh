# Network: host
# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/machines.sh"
. "$PROJECT/tests/docs/scenarios/support/docker.sh"

# Docker needs the network of the host, so the development cluster runs on a separate machine.
add_machine laptop
export MACHINE=laptop
configure us-east:1 eu-west:1 ap-south:1
listing '[[link]]' >>regions.toml
# has_link PEER JQ_CONDITION: checks the link from us-east.
has_link() {
  in_network_of laptop curl -fsS http://127.0.0.1:8101/v1/cluster/status |
    jq -e --arg peer "$1" ".peers[] | select(.region == \$peer) | $2"
}
# Checks that a new write of us-east reaches ap-south.
replicates() {
  local value=$RANDOM
  atoll put shop latest $value
  eventually prints "^$value\$" atoll get shop latest --endpoint http://127.0.0.1:8103
}

atoll dev --wan &>dev.log &
dev=$!
eventually has_link eu-west '.link == "up" and .rtt_ms >= 80'
step 'wan set'
eventually has_link eu-west '.rtt_ms >= 170'

# While a link is cut or paused, the third region forwards the changes.
step 'wan cut'
prints 'us-east.*ap-south.*cut' step 'wan show'
eventually has_link ap-south '.link == "down"'
replicates
step 'wan heal'
eventually has_link ap-south '.link == "up"'
step 'link pause'
has_link ap-south '.link == "paused"'
replicates
step 'link resume'
eventually has_link ap-south '.link == "up"'
kill $dev
wait $dev

atoll wan --config regions.toml &>relay.log &
eventually grep -e '--peer eu-west=' relay.log
kill $!
unset MACHINE

# Each drill fails if it loses a write.
use_docker
step 'image --tag' ' --tag atoll:next=>' "$prebuilt"
step 'drill region-loss'
docker tag "$ATOLL_IMAGE" "$ATOLL_IMAGE-next"
step 'drill rolling-upgrade' "atoll:next=>$ATOLL_IMAGE-next"
