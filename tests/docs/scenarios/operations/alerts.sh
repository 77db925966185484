# Most runbooks refer to procedures on other pages, whose scenarios run those commands.
# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/auth.sh"
ip address add 10.0.0.1 dev lo
configure us-east:1 eu-west:1
sed -i 's/127.0.0.1:8101/10.0.0.1:8101/' regions.toml
printf '\n[https]\n[auth]\nmax_iam_age_ms = 10000\n' >>regions.toml
issue_certificate us-east-1
atoll certs https --host 10.0.0.1,127.0.0.1 --dir certs
enable_authentication
export SCHEME=https ATOLL_CA=certs/ca.pem ATOLL_ENDPOINT=https://10.0.0.1:8101
eu_west=(--endpoint https://127.0.0.1:8102)
start_cluster
key=$(create_key app --role writer)
with_key "$key" atoll put shop greeting hello

# AtollQuotaNearlyUsed
atoll namespace put logs --quota-bytes 1KiB
value=$(printf '%2000s' x)
atoll put logs first "$value"
fails quota atoll put logs second "$value"
prints logs atoll namespace list
atoll namespace put logs --quota-bytes 20GiB
atoll put logs second "$value"

# AtollAccessKeysStale
stop_node eu-west-1 KILL
eventually fails max_iam_age_ms with_key "$key" atoll get shop greeting
sed -i "s/^max_iam_age_ms.*/$(listing max_iam_age_ms | grep max_iam_age_ms)/" regions.toml
(unset ATOLL_AUTH_KEY ATOLL_CA && step 'config reload')
prints '^hello$' with_key "$key" atoll get shop greeting

# AtollProtocolViolations: the node with the revoked certificate can no longer read new data.
start_node eu-west-1
atoll digest --wait 60
step 'certs revoke'
eventually prints 'us-east.*down' atoll status "${eu_west[@]}"
atoll put shop secret value "${eu_west[@]}"
fails '' atoll digest --wait 10
fails 'no register' atoll get shop secret
