# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
. "$PROJECT/tests/docs/scenarios/support/private-network.sh"
private_directory /var/lib
configure_private_network
eu_west=https://10.0.0.2:8101
reload_nodes() {
  atoll config reload
  atoll config reload --endpoint "$eu_west"
}
# reads_with KEY STATUS: both regions must return the status.
reads_with() {
  local endpoint
  for endpoint in "$ATOLL_ENDPOINT" "$eu_west"; do
    responds "$2" --cacert certs/ca.pem -H "Authorization: Bearer $1" "$endpoint/v1/data/shop/registers/greeting"
  done
}

# Set up TLS and authentication. Both nodes share one certificate directory.
block 'certs https'
enable_https
step 'key init'
step 'atoll serve' >us-east-1.log 2>&1 &
start_node eu-west-1
wait_until_ready us-east-1 eu-west-1
block 'atoll login'
responds 400 http://10.0.0.1:8101/health/live
responds 401 --cacert certs/ca.pem "$ATOLL_ENDPOINT/v1/data"

# Manage access keys.
block 'key create ada'
{ read -r ada && read -r web; } < <(printed_key "$OUTPUT")
atoll put shop greeting hello --consistency global_quorum
prints '"shop"' step 'Bearer ID.SECRET' "ID.SECRET=>$web"
prints "${web%.*} +web +writer +shop" step 'atoll key list'
rotated=$(step 'key rotate' "ID=>${web%.*}" | printed_key)
reads_with "$web" 200
reads_with "$rotated" 200
step 'key revoke' "ID=>${web%.*}"
reads_with "$web" 401
reads_with "$rotated" 401

# The login covers only one node.
export ATOLL_CA=certs/ca.pem ATOLL_AUTH_KEY=certs/auth.key
atoll worker list

# Replace the cluster secret.
cp certs/auth.key leaked.key
forgotten=$(create_key forgotten --role reader)
atoll key init --add --dir certs
reload_nodes
ada=$(atoll key rotate "${ada%.*}" | printed_key)
atoll kms reseal
grep -vxFf leaked.key certs/auth.key >newest.key
cat newest.key >certs/auth.key
step 'atoll login'
reload_nodes
reads_with "$ada" 200
reads_with "$forgotten" 401
fails '' atoll key list --auth-key leaked.key

# Replace the certificate of a node, which is disconnected in between.
cp certs/us-east-1.pem .
fingerprint=$(step 'openssl x509')
atoll certs revoke us-east-1 --dir certs
eventually prints revoked atoll status
atoll put shop revoked 'written while disconnected'
atoll certs issue --region us-east --node us-east-1 --dir certs --force
eventually prints disconnected atoll get shop revoked --endpoint "$eu_west"
atoll certs revoke "${fingerprint#*=}" --dir certs

# Replace the HTTPS key.
serves_current_certificate() {
  openssl s_client -connect 10.0.0.1:8101 </dev/null | openssl x509 | diff - <(openssl x509 -in certs/https.pem)
}
step 'certs https' '--dir=>--force --dir'
eventually serves_current_certificate
reads_with "$ada" 200
