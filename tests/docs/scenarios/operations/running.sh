# shellcheck shell=bash
private_changes /var/lib
rm -rf /var/lib/atoll
{ sed 's/^partitions = .*/partitions = 8/' "$PROJECT/regions.toml"; echo '[https]'; } >regions.toml

# The example configuration has three regions.
block 'certs init'
atoll certs https --host 127.0.0.1 --dir certs
atoll key init --dir certs
fails '' step 'atoll health'
step 'atoll serve' 'atoll serve=>exec atoll serve' &>us-east-1.log &
node_pids[us-east-1]=$!
for region in eu-west ap-south; do
  atoll certs issue --region $region --node $region-1 --dir certs
  start_node $region-1
done
eventually step 'atoll health'
export ATOLL_CA=certs/ca.pem ATOLL_AUTH_KEY=certs/auth.key ATOLL_ENDPOINT=https://127.0.0.1:8101
atoll put shop greeting hello

# An invalid file changes nothing, and SIGHUP applies a valid file.
echo 'unknown_setting = 1' >>regions.toml
fails unknown_setting atoll config reload
fails unknown_setting atoll config show
sed -i 's/^unknown_setting.*//; s/^# keep_days = .*/keep_days = 77/' regions.toml
kill -HUP "${node_pids[us-east-1]}"
eventually prints 'keep_days.*77' atoll config show

# A renewal needs no restart.
key=$(atoll key create me --role admin | awk '$1 == "key" { print $2 }')
expiry() {
  curl -fsS --cacert certs/ca.pem -H "Authorization: Bearer $key" $ATOLL_ENDPOINT/v1/cluster/status |
    jq -er .certificate_expires
}
before=$(expiry)
has_new_expiry() { [[ $(expiry) > $before ]]; }
atoll certs issue --region us-east --node us-east-1 --dir certs --force --days 400
eventually has_new_expiry

# After the check, the other regions have the node's last write.
atoll put shop last write
atoll node check stop us-east-1 --wait
kill "${node_pids[us-east-1]}"
wait "${node_pids[us-east-1]}"
prints '^write$' atoll get shop last --endpoint https://127.0.0.1:8102
atoll verify --data /var/lib/atoll
