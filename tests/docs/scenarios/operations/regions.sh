# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"

# An addition with a wrong address is aborted and tried again.
configure us-east:1
start_cluster
write_data before
configure us-east:1 sa-east:1
start_node sa-east-1
atoll region add sa-east --node sa-east-1=127.0.0.1:7999 --no-wait
prints 'sa-east +joining' atoll region list
atoll region evict sa-east --yes
atoll region readmit sa-east --no-export --node sa-east-1=127.0.0.1:7102
eventually prints 'sa-east +active' atoll region list
eventually curl -fsS "$(endpoint_of sa-east-1)/health/region"
on sa-east-1 has_data before
lose_node us-east-1 sa-east-1

# Add a third region.
configure us-east:1 eu-west:1 sa-east:1
mv regions.toml new-regions.toml
configure us-east:1 eu-west:1
start_cluster
write_data before
on eu-west-1 atoll namespace put locks --home-region eu-west
issue_certificate sa-east-1
atoll serve --config new-regions.toml --region sa-east --node sa-east-1 --data data/sa-east-1 >sa-east-1.log 2>&1 &
block 'region add sa-east'
cp new-regions.toml regions.toml
reload us-east-1 eu-west-1
prints 'sa-east +active' step 'region list'
on sa-east-1 has_data before
prints coordinator/promotion atoll worker list

# Lose a region that has unshipped writes, and evict it.
on eu-west-1 atoll link pause us-east
on eu-west-1 atoll link pause sa-east
on eu-west-1 atoll put shop price 41
on eu-west-1 atoll put shop price 42
stop_node eu-west-1 KILL
block 'region evict eu-west' 'eu-west=>eu-west --yes'
atoll verify
atoll put locks first granted --consistency strong
fails 'no register' atoll get shop price

# Readmit the region, and restore its writes.
start_node eu-west-1
eventually on eu-west-1 atoll link resume us-east
on eu-west-1 atoll link resume sa-east
block 'region readmit eu-west' 'eu-west-1:8101=>127.0.0.1:8102'
lose_node eu-west-1
start_node eu-west-1
eventually prints 'eu-west +active' atoll region list
on eu-west-1 has_data before
atoll erase list
block 'jq -cs'
prints '^42$' atoll get shop price

# Retire the region directly after it has accepted writes.
on eu-west-1 write_data last
prints 'eu-west was removed' step 'region decommission'
lose_node eu-west-1
has_data before last
on sa-east-1 has_data before last
atoll put last lock granted --consistency strong

# Readmit it without its disks.
atoll region readmit eu-west --no-export
start_node eu-west-1
eventually prints 'eu-west +active' atoll region list
on eu-west-1 has_data before last
