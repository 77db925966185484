# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:1 eu-west:1
start_cluster
atoll placement create eu eu-west
atoll namespace put patients --placement eu
atoll bucket create photos

# The values are incompressible, so that a search finds them in the files.
secret=$(openssl rand -hex 16)
is_on_disk() { grep -rlaF "$secret" data; }
for record in 'users 42' 'trial-run first' 'acme/shop first' 'patients ann'; do
  # shellcheck disable=SC2086 # a namespace and a key
  atoll put $record "$secret"
done
{ head -c 100000 /dev/urandom; echo "$secret"; head -c 100000 /dev/urandom; } >face.jpg
atoll object put face.jpg photos/user/42/
atoll put users 43 kept
head -c 200000 /dev/urandom >kept.jpg
atoll object put kept.jpg photos/user/43/
atoll digest --wait 60
is_on_disk

# An erasure stays pending while a region is unreachable.
atoll link pause eu-west
fails 'add --yes' step 'erase key'
id=$(step 'erase key' '42=>42 --yes --no-wait --json' | jq -r .id)
fails unconfirmed atoll erase status "$id"
atoll link resume eu-west
step 'erase status' "ID=>$id"
prints complete atoll erase status "$id" --json
prints "$id" step 'erase list'

step 'erase prefix' '42/=>42/ --yes'
step 'erase namespace' 'trial-run=>trial-run --yes'
step 'erase tenant' 'acme=>acme --yes'
on eu-west-1 atoll erase key patients ann --yes
prints patients atoll erase list --placement eu

fails '' is_on_disk
on eu-west-1 fails 'no register' atoll get users 42
on eu-west-1 prints kept atoll get users 43
on eu-west-1 atoll object get photos/user/43/kept.jpg - | cmp - kept.jpg
