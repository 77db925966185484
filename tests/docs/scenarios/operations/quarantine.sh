# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:3
set_option us-east 'erasure_coding = "2+1"'
nodes=(us-east-{1,2,3})
for node in "${nodes[@]}"; do
  mkdir "/mnt/$node"
  set_option "$node" "disks = [{ path = \"/mnt/$node\" }]"
done
stop_cluster() { for node in "${nodes[@]}"; do stop_node "$node" INT; done; }
is_packed() { prints '^replicated +0 B' atoll storage status && prints "^hot +$1" atoll storage status; }

# Snapshot the data directories before any data has been packed.
start_cluster
write_data before
stop_cluster
cp -a data snapshot
pack_quickly
start_cluster
write_data later
eventually is_packed '4.77 MiB'
head -c 1000000 /dev/urandom | atoll object put - later/separate-pack
eventually is_packed '5.72 MiB'

# After a rollback, the needed packs are adopted and the other packs are quarantined.
stop_cluster
rm -r data
mv snapshot data
start_cluster
prints '0 lost, 0 unknown' step 'storage rebuild'
has_data before
prints '^Quarantine +[0-9]' atoll storage status
atoll storage delete-quarantined --force
eventually prints '^Quarantine +empty' atoll storage status
has_data before

# A node that has lost its data directory adopts its disk. Afterward, its shards are the only
# substitute for those of another node.
lose_node us-east-2
atoll node remove us-east-2 --no-wait
add_node us-east-2 us-east-1
stop_node us-east-3
has_data before
atoll verify
atoll verify --quick
lose_node us-east-{1,2}
rm -r data

# The only node of a cluster needs a confirmation, and keeps the data on its disks.
configure us-east:1
mkdir /mnt/hdd1 /mnt/hdd2
set_option us-east-1 'disks = [{ path = "/mnt/hdd1" }, { path = "/mnt/hdd2" }]'
start_cluster
write_data single
lose_node us-east-1
fails 'storage adopt --force' atoll serve --config regions.toml --region us-east --node us-east-1 --data data/us-east-1
block 'storage adopt'
start_cluster
[ "$(du -sck /mnt/hdd1 /mnt/hdd2 | tail -1 | cut -f1)" -gt 2400 ]
