# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:1 eu-west:1
start_cluster
write_data shop
atoll namespace put locks --home-region us-east
atoll digest --wait 60

restart_node() {
  start_node "$1"
  wait_until_ready "$1"
}

# Replace the disk of a single-node region.
on eu-west-1 write_data recent
on eu-west-1 atoll node check stop eu-west-1 --wait
lose_node eu-west-1
restart_node eu-west-1
on eu-west-1 has_data shop recent
prints equal atoll digest --wait 60
atoll status

# Restore a disk snapshot. The later writes return from the other region.
stop_node us-east-1
cp -a data/us-east-1 snapshot
restart_node us-east-1
write_data later
atoll put locks door granted --consistency strong
atoll node check stop us-east-1 --wait
lose_node us-east-1
mv snapshot data/us-east-1
restart_node us-east-1
prints equal atoll digest --wait 60
has_data shop later
prints granted atoll get locks door --consistency strong
prints '0 lost' atoll storage rebuild

# A restarted home region cannot check for lost writes while the other region is down.
stop_node eu-west-1
stop_node us-east-1
restart_node us-east-1
fails . atoll get locks door --consistency strong
atoll region resume-homes --force
prints granted atoll get locks door --consistency strong

# A scrub repairs a corrupt row. The tool that corrupts it is built together with the binary.
damage() {
  "$(dirname "$(realpath "$(command -v atoll)")")/atoll-testing" damage --data data/eu-west-1 "$@"
  restart_node eu-west-1
  eventually curl -fsS "$(endpoint_of eu-west-1)/health/region"
}
damage shop key-01
on eu-west-1 prints '^Shop' atoll get shop key-01
on eu-west-1 block 'atoll scrub'
grep -E 'repaired' "$OUTPUT"
on eu-west-1 has_data shop

# Two regions that have diverged have no majority.
stop_node eu-west-1
damage shop key-02 --with-digest
fails 'no majority' atoll scrub --now
block 'repair --from'
on eu-west-1 has_data shop
prints equal atoll digest
