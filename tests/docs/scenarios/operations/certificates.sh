# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/machines.sh"
add_machine a 10.0.0.1
add_machine b 10.0.0.2
add_machine c 10.0.0.3
certs_a=machines/a/srv/atoll/certs
certs_b=machines/b/srv/atoll/certs

# Checks that a new write of eu-west reaches the first region.
replicates() {
  local value=$RANDOM
  on b atoll put shop latest $value
  eventually prints "^$value\$" on a atoll get shop latest
}

atoll certs init --online --cluster other --dir other
serve a
cluster=$(sed -n 's/^cluster = "\(.*\)"/\1/p' machines/a/srv/atoll/regions.toml)
serve b --join "$(on a atoll invite --no-ca-key --region eu-west)"
serve c --join "$(on a atoll invite --region ap-south)"
[ ! -e $certs_b/ca.key ]

# A node that cannot renew its certificate returns with a certificate from another node.
halt b
rm $certs_b/eu-west-1.*
on a step 'certs issue'
mv $certs_a/eu-west-1.{pem,key} $certs_b
cp $certs_a/{ca.pem,auth.key} $certs_b
serve b
replicates

# Both remaining nodes exclude a revoked node that is still running.
on a block 'certs revoke' 'eu-west-2=>ap-south-1'
cmp $certs_a/ca.pem $certs_b/ca.pem
# The revoked node accepts writes until it notices the rejection, but cannot replicate them.
on c atoll put shop forged value || true
replicates
fails 'no register' on b atoll get shop forged
halt c

# That node had ca.key, so the CA is rotated.
cp $certs_a/ca.pem old-ca.pem
on a atoll certs init --add --cluster "$cluster" --dir /srv/atoll/certs
on a atoll config reload
on a atoll config share-secrets
on a atoll certs issue --region main --node main-1 --dir /srv/atoll/certs --force
on a atoll certs https --host 10.0.0.1,127.0.0.1,localhost --dir /srv/atoll/certs --force
on a atoll config reload
cp -r $certs_a copy
atoll certs issue --region eu-west --node eu-west-1 --dir copy --force
atoll certs https --host 10.0.0.2,127.0.0.1,localhost --dir copy --force
cp copy/{eu-west-1,https}.{pem,key} $certs_b
on b atoll config reload
on a atoll certs retire --dir /srv/atoll/certs
on a atoll config reload
on a atoll config share-secrets
cmp $certs_a/ca.pem $certs_b/ca.pem
[ ! -e $certs_b/ca.key ]
replicates
for address in 10.0.0.1 10.0.0.2; do
  eventually responds 200 --cacert $certs_a/ca.pem https://$address:8101/health/live
  fails certificate curl -sS --cacert old-ca.pem https://$address:8101/health/live
done
