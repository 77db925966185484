# Programs: vault
# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/runbooks.sh"
configure us-east:1 eu-west:1
cp regions.toml unencrypted.toml
start_cluster
write_data before
secret=$(openssl rand -hex 16)
atoll put secrets first "$secret"
is_on_disk() { grep -rlaF "$secret" data; }
is_on_disk

restart_nodes() {
  local node
  for node in us-east-1 eu-west-1; do
    stop_node $node INT
    start_node $node
    wait_until_ready $node
  done
}

# Encrypt the existing cluster with a key file.
block 'encryption new-key'
listing $'[encryption]\nkey_file' >>regions.toml
restart_nodes
eventually atoll encryption status --config regions.toml
fails '' is_on_disk
has_data before

# Rotate the root key, and delete the old version.
atoll encryption new-key certs/root.key
atoll encryption rewrap --config regions.toml
sed -i '2,$d' certs/root.key
restart_nodes

# Replace a lost root key while the nodes are running.
rm certs/root.key
atoll encryption new-key certs/root.key
fails 'wrong root key' atoll encryption rewrap
atoll encryption rewrap --force
stop_node us-east-1
atoll verify --data data/us-east-1 --config regions.toml
start_node us-east-1
wait_until_ready us-east-1

# Move to Vault.
export VAULT_ADDR=http://127.0.0.1:8200 VAULT_TOKEN=root
vault server -dev -dev-root-token-id=root >vault.log 2>&1 &
eventually vault secrets list
block 'vault secrets enable'
{ cat unencrypted.toml; listing '[encryption.previous]'; } | sed "s|https://vault.example.com:8200|$VAULT_ADDR|" >regions.toml
restart_nodes
prints 'eu-west-1 +encrypted, root key vault' atoll encryption status
{ cat unencrypted.toml; listing 'vault_token_file'; } | sed "s|https://vault.example.com:8200|$VAULT_ADDR|" >regions.toml
rm certs/root.key

# Rotate the transit key, and retire the old version.
vault write -f transit/keys/atoll/rotate
atoll encryption rewrap --config regions.toml
vault write transit/keys/atoll/config min_decryption_version=2
restart_nodes
has_data before
on eu-west-1 has_data before
