# Helpers for scripts/ci/test-compose and scripts/ci/drill: an isolated docker-compose.yml cluster,
# fault injection, and clients that record every response. Source this file after common.sh.
# shellcheck shell=bash

regions=(us-east eu-west ap-south)

# Runs the Docker Compose plugin, falling back to the standalone docker-compose.
compose() {
  if docker compose version >/dev/null 2>&1; then
    docker compose "${compose_files[@]}" "$@"
  else
    docker-compose "${compose_files[@]}" "$@"
  fi
}

# Reports a skip and exits with $skipped if no Docker engine is available. If Docker is available, a
# missing Compose is an error.
require_docker() {
  local reason=
  if ! command -v docker >/dev/null; then
    reason="the docker command was not found"
  elif ! docker version >/dev/null 2>&1; then
    reason="the Docker engine is unreachable"
  fi
  if [ -n "$reason" ]; then
    echo "$(basename "$0"): SKIPPED because $reason"
    exit "$skipped"
  fi
  if ! docker compose version >/dev/null 2>&1 && ! command -v docker-compose >/dev/null; then
    # Install packages only in CI, never on a developer's machine.
    if [ "${CI:-}" = true ] && [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then
      apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends docker-compose >/dev/null && return 0
    fi
    echo "$(basename "$0"): Docker Compose is missing: install the Compose plugin or docker-compose" >&2
    exit 1
  fi
}

# use_cluster PROJECT [OVERRIDE...]: selects the cluster that the other helpers operate on, without
# starting it. Uses ephemeral ports and a free subnet, so several clusters can run at once.
use_cluster() {
  export COMPOSE_PROJECT_NAME=$1
  local override
  shift
  compose_files=(-f docker-compose.yml)
  nodes=1
  for override in "$@"; do
    compose_files+=(-f "deploy/compose/$override.yml")
    [ "$override" != three-nodes ] || nodes=3
  done
  for override in ATOLL_PORT ATOLL_US_EAST_PORT ATOLL_EU_WEST_PORT ATOLL_AP_SOUTH_PORT ATOLL_US_EAST_S3_PORT \
    ATOLL_EU_WEST_S3_PORT ATOLL_AP_SOUTH_S3_PORT ATOLL_CLIENTS_US_EAST_PORT ATOLL_CLIENTS_EU_WEST_PORT \
    ATOLL_CLIENTS_AP_SOUTH_PORT ATOLL_STATS_PORT ATOLL_DNS_PORT ATOLL_PROMETHEUS_PORT; do
    export "$override=0"
  done
  local used number
  used=$(docker network ls --quiet | xargs docker network inspect --format '{{.IPAM.Config}}'; ip route 2>/dev/null || true)
  for number in $(shuf --input-range 1-239); do
    [[ $used == *172.16.$number.* ]] || break
  done
  export ATOLL_SUBNET=172.16.$number ATOLL_REGIONS=$scratch/regions
  cp -r deploy/regions "$ATOLL_REGIONS"
  sed -i "s/172\.16\.240/$ATOLL_SUBNET/g" "$ATOLL_REGIONS"/*.toml
}

# nodes_of REGION: prints the service names of the region's nodes.
nodes_of() { seq --format "$1-%g" "$nodes"; }

# container SERVICE: prints the service's container ID, even if the container is stopped.
container() {
  docker ps --all --quiet --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" \
    --filter "label=com.docker.compose.service=$1" --filter label=com.docker.compose.oneoff=False
}

# edge_address CONTAINER: prints the container's IP address on the load balancers' network.
edge_address() { docker inspect -f "{{(index .NetworkSettings.Networks \"${COMPOSE_PROJECT_NAME}_edge\").IPAddress}}" "$1"; }

# url SERVICE PORT: prints the URL of a published port. Client ports use HTTPS and monitoring ports
# use HTTP.
url() {
  local published scheme=https
  published=$(docker port "$(container "$1")" "$2/tcp" | head -n 1)
  case $2 in 8404 | 9090) scheme=http ;; esac
  echo "$scheme://${published:?$1 does not publish $2}"
}

# Runs curl with the cluster CA as the trust root.
curl() { command curl --cacert "$ATOLL_SECRETS/ca.pem" "$@"; }

# region_url REGION: prints the URL of the region's load balancer.
# client_url REGION: prints the global load balancer URL that the region's clients use.
region_url() { url "balancer-$1" 8101; }
client_url() {
  case $1 in
    us-east) url balancer 8111 ;;
    eu-west) url balancer 8112 ;;
    ap-south) url balancer 8113 ;;
  esac
}

# in_node SERVICE COMMAND...: runs an atoll command against a node, from inside its container.
in_node() {
  local service=$1
  shift
  docker exec -i "$(container "$service")" atoll "$@"
}

# partition_region REGION, heal_region REGION: disconnect the region's nodes from the inter-region
# network, and reconnect them. Reconnecting must restore the service name alias that Compose
# assigned, or peers cannot resolve the nodes.
partition_region() {
  local node
  for node in $(nodes_of "$1"); do docker network disconnect "${COMPOSE_PROJECT_NAME}_world" "$(container "$node")"; done
}
heal_region() {
  local node
  for node in $(nodes_of "$1"); do
    docker network connect --alias "$node" "${COMPOSE_PROJECT_NAME}_world" "$(container "$node")"
  done
}

now() { echo "$EPOCHREALTIME"; }

# since TIME: prints the seconds elapsed since TIME, to one decimal place.
since() { awk "BEGIN { printf \"%.1f\", $EPOCHREALTIME - $1 }"; }

# within SECONDS COMMAND...: retries the command until it succeeds or times out. Discards output.
within() {
  local timeout=$1 deadline
  shift
  deadline=$(awk "BEGIN { print int($EPOCHREALTIME + $timeout) }")
  until "$@" >/dev/null 2>&1; do
    if [ "${EPOCHREALTIME%.*}" -ge "$deadline" ]; then return 1; fi
    sleep 0.2
  done
}

# has_status URL [STATUS]: succeeds if the URL responds with STATUS (default: 200).
has_status() {
  [ "$(curl -s -o /dev/null -m 3 -w '%{http_code}' "$1")" = "${2:-200}" ]
}

# is_healthy SERVICE: succeeds if the container passes its Docker health check.
is_healthy() {
  [ "$(docker inspect -f '{{.State.Health.Status}}' "$(container "$1")")" = healthy ]
}

# Succeeds if every region is healthy and the global load balancer routes its clients to it.
all_regions_serving() {
  local region
  for region in "${regions[@]}"; do
    has_status "$(region_url "$region")/health/region" || return 1
    [ "$(serving_region "$(client_url "$region")")" = "$region" ] || return 1
  done
}

# Prints the region that serves requests sent to the URL.
serving_region() { # URL [ARGUMENT...]
  local address=$1
  shift
  curl -s -o /dev/null -m 3 -w '%header{atoll-region}' "$@" "$address/v1/data"
}
is_served_by() { # REGION URL [ARGUMENT...]
  local region=$1
  shift
  [ "$(serving_region "$@")" = "$region" ]
}

# as_client COMMAND...: runs an atoll command in a container on the load balancers' network. The
# container uses the DNS resolver at $client_resolver, if that is set.
as_client() {
  docker run ${client_resolver:+--dns "$client_resolver"} --rm --interactive --network "${COMPOSE_PROJECT_NAME}_edge" --read-only --env ATOLL_KEY --env ATOLL_CA=/ca.pem \
    --volume "$(realpath "$ATOLL_SECRETS")/ca.pem:/ca.pem:ro" "${ATOLL_IMAGE:-atoll:local}" "$@"
}

# wait_for_convergence SECONDS: succeeds if all regions have the same data within the timeout.
wait_for_convergence() {
  local endpoints=() region
  for region in "${regions[@]}"; do endpoints+=(--endpoint "https://balancer-$region:8101"); done
  as_client digest --wait "$1" "${endpoints[@]}" </dev/null
}

# Creates any missing images and certificates.
prepare_cluster() {
  ensure_image atoll "${ATOLL_IMAGE:-atoll:local}" && ensure_image haproxy "${ATOLL_HAPROXY_IMAGE:-atoll-haproxy:local}" &&
    ensure_image prometheus "${ATOLL_PROMETHEUS_IMAGE:-atoll-prometheus:local}" || return
  export ATOLL_SECRETS=${ATOLL_SECRETS:-$scratch/secrets}
  local regions_file=deploy/regions/one-node.toml
  [ "$nodes" -eq 1 ] || regions_file=deploy/regions/three-nodes.toml
  scripts/release/secrets --regions $regions_file "$ATOLL_SECRETS"
}

ensure_image() { # NAME IMAGE
  docker image inspect "$2" >/dev/null 2>&1 || scripts/release/image --only "$1"
}

# Starts the cluster, waits until every region receives traffic, and logs in.
start_cluster() {
  compose up --detach --quiet-pull >"$scratch/compose.log" 2>&1 || { cat "$scratch/compose.log"; return 1; }
  if ! within 180 all_regions_serving; then
    echo "the cluster is not serving after three minutes:"
    show_diagnostics
    return 1
  fi
  log_in
}

# Creates an admin access key, which all later curl and as_client requests use.
log_in() {
  local region
  ATOLL_KEY=$(in_node us-east-1 key create tests --role admin | awk '$1 == "key" { print $2 }')
  [ -n "$ATOLL_KEY" ] || return
  export ATOLL_KEY CURL_HOME=$scratch
  (umask 077 && echo "header = \"Authorization: Bearer $ATOLL_KEY\"" >"$scratch/.curlrc")
  for region in "${regions[@]}"; do within 60 has_status "$(region_url "$region")/v1/data" || return; done
}

# Prints the container status and recent node logs.
show_diagnostics() {
  compose ps
  compose logs --no-color --tail 15 dns us-east-1 eu-west-1 ap-south-1
}

# Removes the cluster's containers, networks and volumes.
remove_cluster() {
  compose down --volumes --timeout 5 --remove-orphans >/dev/null 2>&1 || true
}

# ---- Clients. Each client is rate-limited, has at most one request in flight, and writes one line
# per request to a file, with `-` for missing values:
#   response time, status (000: no response), latency in s, serving region, staleness in ms, key

client_pids=()
start_client() { # FILE URL ARGUMENT...
  local file=$1 address=$2
  shift 2
  # Results go to stderr because it is unbuffered. Bypass the curl function so that $! is curl's
  # PID.
  command curl --cacert "$ATOLL_SECRETS/ca.pem" --silent --output /dev/null --max-time 6 --rate "${client_rate:-20}/s" "$@" \
    --write-out '%{stderr}%{http_code}|%{time_total}|%header{atoll-region}|%header{atoll-staleness-ms}|%{url_effective}\n' \
    "$address" 2> >(record_responses >"$file") >/dev/null &
  client_pids+=($!)
}
record_responses() {
  local status seconds region staleness address
  while IFS='|' read -r status seconds region staleness address; do
    echo "$EPOCHREALTIME $status $seconds ${region:--} ${staleness:--} ${address##*/}"
  done
}

# start_writer FILE URL PREFIX: writes unique keys.
# start_reader FILE URL: reads one key repeatedly.
start_writer() {
  start_client "$1" "$2/v1/data/drill/registers/$3-[100001-999999]" --request PUT --data x
}
start_reader() {
  # The URL fragment is never sent. Its range only makes curl repeat the request.
  start_client "$1" "$2/v1/data/drill/registers/read#[100001-999999]"
}

# Stops all clients. In-flight requests count as unacknowledged.
stop_clients() {
  if [ ${#client_pids[@]} -gt 0 ]; then
    kill "${client_pids[@]}" 2>/dev/null || true
    wait "${client_pids[@]}" 2>/dev/null || true
  fi
  client_pids=()
  sleep 0.2 # let the last lines reach the files
}

# acknowledged FILE...: prints the keys of all acknowledged writes.
acknowledged() {
  awk '$2 ~ /^2/ { print $6 }' "$@" | LC_ALL=C sort
}

# missing_writes REGION FILE...: prints the acknowledged keys that are missing from the region.
# Fails if the keys cannot be listed.
missing_writes() {
  local region=$1 stored
  shift
  stored=$(in_node "$region-1" keys drill) || return
  LC_ALL=C comm -23 <(acknowledged "$@") <(LC_ALL=C sort <<<"$stored")
}
