# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
private_changes /var/lib
rm -rf /var/lib/atoll
echo '127.0.0.1 us-east-1' | cat /etc/hosts - >hosts
mount --bind hosts /etc/hosts

configure us-east:1 eu-west:1
sed -i 's/^cluster = .*/cluster = "atoll-dev"/' regions.toml
printf '\n[https]\nplain_http = "loopback"\n' >>regions.toml
rm -rf certs
atoll certs init --cluster atoll-dev --dir certs
for region in us-east eu-west; do atoll certs issue --region $region --node $region-1 --dir certs; done
atoll certs https --host us-east-1,127.0.0.1 --dir certs
enable_authentication
export ATOLL_CA=certs/ca.pem
eu_west=(--endpoint http://127.0.0.1:8102)

# The node of us-east has a small disk.
mkdir -p data /var/lib/atoll
mount -t tmpfs -o size=600m tmpfs /var/lib/atoll
ln -s /var/lib/atoll data/us-east-1
start_cluster
key=$(create_key me --role admin)
status() { curl -fsS -H "Authorization: Bearer $key" "http://127.0.0.1:$1/v1/cluster/status"; }
has_status() { status 8101 | jq -e "$1" && status 8102 | jq -e "$1"; }
atoll put shop greeting hello
atoll bucket create photos
head -c 30000000 /dev/urandom >video
atoll object put video photos/

# Full disk: reads continue, and deleting an object lets writes resume.
free_bytes=$(df --output=avail -B1 /var/lib/atoll | tail -n 1)
fallocate --length $((free_bytes - 250 * 1024 * 1024)) /var/lib/atoll/ballast
eventually fails 'disk' atoll put shop full value
eventually responds 503 http://127.0.0.1:8101/health/region
prints '^hello$' atoll get shop greeting
atoll object delete photos/video
eventually atoll put shop full value
rm /var/lib/atoll/ballast

# Rotating the CA. Both nodes use the same certificate directory.
cp -r certs stolen
step 'certs init'
eventually has_status '.authorities | length == 2'
block 'certs issue'
block 'certs issue' 'us-east=>eu-west' '8101=>8102'
atoll certs https --host us-east-1,127.0.0.1 --dir certs --force
eventually has_status '[.authorities[].connections] | min == 0 and max > 0'
step 'certs retire'
eventually has_status '.authorities | length == 1'
atoll login --auth-key certs/auth.key --ca certs/ca.pem --endpoint https://us-east-1:8101
atoll put shop rotated value "${eu_west[@]}"
atoll digest --wait 60
fails 'verification failed' openssl verify -CAfile certs/ca.pem stolen/eu-west-1.pem

# Lost writes: both ways to start a new incarnation keep the data and replication.
atoll config reload --new-incarnation
atoll counter add shop orders 1
stop_node us-east-1
start_node us-east-1 --new-incarnation
wait_until_ready us-east-1
atoll counter add shop orders 1
atoll digest --wait 60
prints '^2$' atoll counter get shop orders "${eu_west[@]}"

# Verifying a data directory.
atoll node check stop us-east-1 --wait
stop_node us-east-1
step 'verify --data'
start_node us-east-1
wait_until_ready us-east-1

# Finding lost objects: eu-west is lost after it has sent an object's record, but not its data.
prints '0 lost, 0 unknown' step 'verify --endpoint'
atoll link cap eu-west 1
atoll object put video photos/2026/beach.jpg "${eu_west[@]}"
eventually prints beach.jpg atoll object list photos/2026/
stop_node eu-west-1 KILL
fails 'unknown.*2026/beach.jpg' step 'verify --endpoint'
atoll region evict eu-west --yes --force
sed -i '/^\[\[region\]\]/ { N; /eu-west/ { :next; N; /quic/! b next; d } }' regions.toml
atoll config reload
fails 'LOST.*2026/beach.jpg' step 'verify --endpoint'
mkdir originals
cp video originals/beach.jpg
atoll object put --recursive originals photos/2026
prints '0 lost, 0 unknown' step 'verify --endpoint'
atoll object get photos/2026/beach.jpg - | cmp - video
