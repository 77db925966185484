# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/machines.sh"
add_machine a 10.0.0.1
add_machine b 10.0.0.2
add_machine c 10.0.0.3
add_machine d 10.0.0.4

# has_data MACHINE: checks the data from before the first join, and replication to machine a.
has_data() {
  local value=$RANDOM
  prints '^hello$' on "$1" atoll get shop greeting
  on "$1" atoll object get files/photo - | cmp - photo
  on "$1" atoll put shop latest $value
  on a atoll digest --wait 120
  prints "^$value\$" on a atoll get shop latest
}

serve a --buckets files
head -c 100000 /dev/urandom >photo
on a atoll object put photo files/
on a atoll put shop greeting hello

# A revoked token admits no node, and a valid token admits only one.
token=$(on a atoll invite --region eu-west)
on a atoll invite revoke "$(on a atoll invite list | awk '/eu-west/ { print $1 }')"
fails revoked on b atoll serve /srv/atoll --join "$token"
token=$(on a step 'atoll invite')
launch b step '--join TOKEN' "TOKEN=>$token"
has_data b
fails 'used' on c atoll serve /srv/atoll --join "$token"

# A setting prevents a start.
fails 'cannot restart' on a atoll config set https.certificate=missing.pem
fails 'eu-west-1 +failed' on a atoll config status
halt b
fails missing.pem on b atoll serve /srv/atoll
sed '/missing.pem/d' machines/b/srv/atoll/regions.toml >copy.toml
serve b --rescue-config copy.toml
on b atoll config apply copy.toml
halt b
serve b

# One address changes, and then all addresses change.
halt b
set_address b 10.0.0.12
serve b --advertise 10.0.0.12
has_data b
halt a
halt b
set_address a 10.0.0.21
set_address b 10.0.0.22
serve a --advertise 10.0.0.21 --peer eu-west-1=10.0.0.22:7101
serve b --advertise 10.0.0.22 --peer main-1=10.0.0.21:7101
has_data b

# The only node of one of two regions is lost, and the region returns.
lose b
on a atoll region evict eu-west --yes --force
serve b --join "$(on a atoll invite --region eu-west)"
has_data b

# The region grows to three nodes, and the settings of the cluster reach them.
serve c --join "$(on a atoll invite --region eu-west)"
serve d --join "$(on a atoll invite --region eu-west)"
on a step 'set objects.domain='
prints 'objects.domain.*s3.example.com.*cluster' on d atoll config show
on a step 'set node.zone'
prints 'node.zone.*rack-2' on c atoll config show
on a step 'config unset'
fails '' grep s3.example.com <(on d atoll config show)
on a step 'config export'
printf '\n[audit]\nkeep_days = 77\n' >>new.toml
on a step 'config apply'
prints 'keep_days.*77' on d atoll config show

# A node has its data, but unusable certificates.
halt c
rm machines/c/srv/atoll/certs/eu-west-2.*
serve c --join "$(on a atoll invite --node eu-west-2)"
has_data c

# A node of the larger region is lost.
lose d
on b atoll node remove eu-west-3
serve d --join "$(on b atoll invite --region eu-west --node eu-west-3)"
has_data d

# A decommission keeps the region's last write.
on c atoll put shop last write
on a atoll region decommission eu-west
prints '^write$' on a atoll get shop last
