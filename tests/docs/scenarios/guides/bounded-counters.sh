# shellcheck shell=bash
configure us-east:1 eu-west:1
start_cluster
eu_west=(--endpoint "$(endpoint_of eu-west-1)")

block 'bounded-counter create'
grep '^998 ' "$OUTPUT"
step 'order-4711'
prints '^998$' atoll bounded-counter get shop tickets

# eu-west sells 12 tickets during a partition, and is then lost.
eventually prints 'eu-west: [1-9][0-9][0-9]' atoll bounded-counter get shop tickets --rights "${eu_west[@]}"
atoll link pause us-east "${eu_west[@]}"
atoll bounded-counter add shop tickets -12 "${eu_west[@]}"
stop_node eu-west-1 KILL
atoll region evict eu-west --force --yes
fails 'frozen|unavailable' atoll bounded-counter add shop tickets -986

# Reclaiming releases exactly the unsold tickets, and cannot subtract the sales twice.
block 'bounded-counter reclaim'
grep '^tickets$' "$OUTPUT"
fails 'has 0 frozen rights' atoll bounded-counter reclaim shop tickets --from eu-west --sold 12
prints '^986$' atoll bounded-counter get shop tickets
atoll bounded-counter add shop tickets -986
fails 'sold.out' atoll bounded-counter add shop tickets -1
