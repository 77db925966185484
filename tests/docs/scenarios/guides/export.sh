# shellcheck shell=bash
configure us-east:1
start_cluster

# Every line of the format example can be loaded.
atoll namespace put shop --conflict-policy siblings
atoll namespace put shop-copy --conflict-policy siblings
listing '"key":"greeting"' | sed '/^$/d; s/2030-/'$(($(date +%Y) + 1))'-/' >example.jsonl
atoll load example.jsonl --namespace shop
atoll put shop user/42/name Ann
atoll counter add shop user/42/visits 1

block 'atoll export shop'
[ "$(jq -r '.key // empty' <(grep '^{' "$OUTPUT"))" = user/42/name ]
[ "$(wc -l <shop.jsonl)" = $(($(wc -l <example.jsonl) + 2)) ]

# The copy is equal, even after a second load. Loading rounds expiration times.
without_seconds() { sed -E 's/(expires_at":"[0-9-]*)T[^"]*/\1/' "$@"; }
diff <(without_seconds shop.jsonl) <(atoll export shop-copy | without_seconds)
step 'atoll load'
diff <(without_seconds shop.jsonl) <(atoll export shop-copy | without_seconds)

fails misspelled atoll export misspelled
