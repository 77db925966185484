# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
. "$PROJECT/tests/docs/scenarios/support/auth.sh"

# docs.py runs the rehearsal. This scenario covers the remaining commands.
configure us-east:1 eu-west:1
enable_authentication
cat >>regions.toml <<END

[[backup]]
name = "main"
region = "us-east"
target = "/srv/backup"

[[backup]]
name = "eu"
placement = "eu"
region = "eu-west"
target = "/srv/backup-eu"
END
start_cluster
write_data shop
prints key-40 atoll watch shop --from 10m --no-follow
atoll placement create eu eu-west
write_data patients --placement eu
atoll backup create main
atoll backup create eu

# The only region of the placement loses its disk.
lose_placement() {
  lose_node eu-west-1
  start_node eu-west-1
  wait_until_ready eu-west-1
  fails 'HTTP 503' atoll get patients key-01
  eventually fails 'placement eu' atoll status
}
lose_placement
block 'restore eu --all'
has_data patients
atoll verify --endpoint "$(endpoint_of eu-west-1)"

# Without a backup, the placement starts empty.
lose_placement
atoll placement open eu --force
fails 'no register' atoll get patients key-01
atoll put patients ann 'blood type A'

# Restore a lost cluster from a named backup.
atoll backup secrets save recovery.json
lose_node us-east-1 eu-west-1
atoll backup secrets unpack recovery.json --dir recovered
cp shop.object recovered
cd recovered
start_node us-east-1
start_node eu-west-1
atoll backup restore old-main --all
has_data shop
