# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
configure us-east:1
# The `curl` examples send no credentials.
printf '\n[auth]\nanonymous = "admin"\n' >>regions.toml
enable_authentication
start_cluster
atoll put other first entry

# The name of a dropped namespace can be reused immediately.
atoll put logs first entry
step 'namespace delete logs'
fails 'no register' atoll get logs first
atoll put logs second entry
prints entry atoll get logs second
step 'v1/data/logs'
fails 'no register' atoll get logs second

# Dropping a tenant revokes its keys. A new tenant with the same name starts empty.
old_key=$(create_key ada --role admin --tenant acme)
with_key "$old_key" atoll put shop first entry
step 'namespace delete acme/'
fails 'revoked|401' with_key "$old_key" atoll get shop first
new_key=$(create_key bob --role admin --tenant acme)
fails 'no register' with_key "$new_key" atoll get shop first
with_key "$new_key" atoll put shop second entry
step 'v1/data/acme%2F'
fails 'revoked|401' with_key "$new_key" atoll get shop second
fails 'no register' atoll get acme/shop second

atoll set add carts alice tea
atoll map set users alice age 37
atoll sorted-set set games weekly alice 10
step 'set delete carts'
step 'map delete'
step 'sorted-set delete'
prints '^0$' atoll set size carts alice
prints '^0$' atoll map size users alice
prints '^0$' atoll sorted-set size games weekly
atoll set add carts alice jam
step 'sets/alice'
prints '^0$' atoll set size carts alice

prints coordinator/dropped-data atoll worker list
prints entry atoll get other first
