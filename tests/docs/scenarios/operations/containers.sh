# Network: host
# Programs: aws dig mc
# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/docker.sh"
use_docker
shopt -s expand_aliases

# Free ports and a free subnet keep this cluster apart from a developer's cluster.
for name in '' US_EAST_ EU_WEST_ AP_SOUTH_ {US_EAST,EU_WEST,AP_SOUTH}_S3_ CLIENTS_{US_EAST,EU_WEST,AP_SOUTH}_ STATS_ DNS_ PROMETHEUS_; do
  export "ATOLL_${name}PORT=0"
done
used=$(docker network ls --quiet | xargs docker network inspect --format '{{.IPAM.Config}}'; ip route)
for number in $(seq 241 254); do [[ $used == *172.16.$number.* ]] || break; done
block 'ATOLL_SUBNET=' "172.16.241=>172.16.$number"

# These checks use `docker`, which starts much faster than docker-compose.
container() {
  docker ps --all --quiet --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME" \
    --filter "label=com.docker.compose.service=$1"
}
published() { docker port "$(container "$1")" "$2"; }
in_node() { docker exec "$(container "$1")" atoll "${@:2}"; }
# Succeeds once the load balancers send each region's clients to that region.
is_serving() {
  local entry
  for entry in us-east:8111 eu-west:8112 ap-south:8113; do
    prints "^${entry%:*}\$" command curl -sS --cacert deploy/secrets/ca.pem -o /dev/null -w '%header{atoll-region}' \
      "https://$(published balancer "${entry#*:}")/v1/data" || return
  done
}

# Starting the cluster and connecting.
block 'docker-compose up -d#1' "$prebuilt"
eventually is_serving
us_east="127.0.0.1:8111=>$(published balancer 8111)"
ap_south="127.0.0.1:8113=>$(published balancer 8113)"
world="atoll_world=>${COMPOSE_PROJECT_NAME}_world"
block 'export ATOLL_KEY'
step '-d hello' "$us_east"
eventually prints '^hello$' step 'curl https://127.0.0.1:8113' "$ap_south"
block 's3 mb' "127.0.0.1:9101=>$(published balancer-us-east 9101)"
prints photos in_node us-east-1 bucket list
dns_port=$(published dns 53/udp)
eu_address=$(docker inspect -f "{{(index .NetworkSettings.Networks \"${COMPOSE_PROJECT_NAME}_edge\").IPAddress}}" \
  "$(container balancer-eu-west)")
eventually prints "IN\s+A\s+$eu_address\$" step 'dig @' "5300=>${dns_port#*:}"

# A network partition, and a failover.
block 'network disconnect' "$world" "$us_east" "$ap_south"
eventually prints 'ap-south.*down' in_node us-east-1 status
block 'network connect' "$world"
grep 'written in us-east' "$OUTPUT"
prints '^written in ap-south$' in_node us-east-1 get demo greeting
step 'docker-compose stop'
eventually prints '^eu-west$' step 'atoll-region' "$us_east"
prints 'us-east.* DOWN' docker-compose logs balancer
step 'docker-compose start'
eventually is_serving

# Backups.
prints main block 'backup list'
block 'secrets save'
grep -qF "$(base64 -w 0 deploy/secrets/backup.key)" deploy/secrets/recovery/recovery.json

# The upgrade recreates the containers and keeps the data.
docker tag "$ATOLL_IMAGE" "$ATOLL_IMAGE-old"
block 'docker-compose down' "$prebuilt"
eventually is_serving
prints '^written in ap-south$' in_node eu-west-1 get demo greeting

# Rotating the CA.
restart_in_turn() {
  local service
  for service in {us-east,eu-west,ap-south}-1; do
    in_node $service node check stop $service --wait
    docker restart "$(container $service)"
    eventually in_node $service health
  done
  docker-compose restart balancer-{us-east,eu-west,ap-south} balancer dns prometheus
  eventually is_serving
}
cp deploy/secrets/ca.pem old-ca.pem
scripts/release/secrets --add-authority
restart_in_turn
rm deploy/secrets/*-*.pem deploy/secrets/*-*.key; scripts/release/secrets
restart_in_turn
scripts/release/secrets --retire-authority
restart_in_turn
fails 'verification failed' openssl verify -CAfile old-ca.pem deploy/secrets/us-east-1.pem

# Adding a region.
block 'region add'
grep 'sa-east.*active' "$OUTPUT"
prints '^written in ap-south$' in_node sa-east-1 get demo greeting
docker-compose -f docker-compose.yml -f deploy/compose/fourth-region.yml down --volumes

# Three nodes per region.
block 'three-nodes.yml'
grep us-east-3 "$OUTPUT"
docker-compose -f docker-compose.yml -f deploy/compose/three-nodes.yml down --volumes

# One container in place of MinIO.
mkdir ../application
cd ../application
listing 'ATOLL_BUCKETS' | sed "s/atoll:local/$ATOLL_IMAGE/; s/127.0.0.1:900.:/127.0.0.1::/g" >docker-compose.yml
docker-compose up -d
eventually in_node minio health
prints healthy docker-compose exec -T minio atoll status
url=http://$(published minio 9000)
mc alias set store "$url" minioadmin minioadmin
mc mb store/public
mc anonymous set download store/public
for bucket in uploads assets public; do mc cp docker-compose.yml store/$bucket; done
for bucket in assets public; do command curl -fsS "$url/$bucket/docker-compose.yml" | cmp - docker-compose.yml; done
fails 403 command curl -fsS "$url/uploads/docker-compose.yml"
docker-compose down --volumes
