# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
. "$PROJECT/tests/docs/scenarios/support/private-network.sh"
private_directory /var/lib
mkdir data /var/lib/atoll
ln -s /var/lib/atoll data/us-east-1
configure_private_network
atoll certs https --host 10.0.0.1,10.0.0.2 --dir certs
enable_https
enable_authentication
listing '[audit]' >>regions.toml
start_cluster
export ATOLL_ENDPOINT=https://10.0.0.1:8101 ATOLL_CA=certs/ca.pem

# The search finds the requests of one key.
ada=$(create_key ada --role admin)
with_key "$ada" atoll key create web --role writer
block 'audit show'
grep 'ada .* key.create name=web' "$OUTPUT"
[ -z "$(sed '/ ada /d' "$OUTPUT")" ]

block 'audit verify'
grep 'the log is intact' "$OUTPUT"

# Verification detects a changed entry.
stop_node us-east-1
log=$(echo /var/lib/atoll/audit/*.jsonl)
cp "$log" original
sed -i 's/"web"/"www"/' "$log"
fails 'was changed' step 'audit verify'

# Neither an emptied log nor an unreachable endpoint passes the check.
: >"$log"
fails 'no entries' step 'audit verify'
cp original "$log"
fails 'cannot fetch' step 'audit verify' '10.0.0.2=>10.0.0.1'

# Truncation is detected once the other region has received the head of the log.
start_node us-east-1
detects_truncation() {
  rm -rf copy
  mkdir copy
  cp -r /var/lib/atoll/audit copy/
  sed -i '3,$d' copy/audit/*.jsonl
  fails 'was truncated' step 'audit verify' '/var/lib/atoll=>copy'
}
eventually detects_truncation
