# Test data and cluster operations for the scenarios of the runbooks.
# shellcheck shell=bash

# on NODE COMMAND...: runs a command with the node as its endpoint.
on() { ATOLL_ENDPOINT=$(endpoint_of "$1") "${@:2}"; }

records_of() { seq -w 40 | sed "s/.*/key-&\t$1 value &/"; }

# write_data NAME [OPTION...]: creates a bucket with an object of three chunks and with enough
# records for all partitions. The options apply to the bucket.
write_data() {
  head -c 2500000 /dev/urandom >"$1.object"
  atoll bucket create "$@"
  atoll object put "$1.object" "$1/object"
  records_of "$1" | atoll load - --namespace "$1" --connections 4
}

# has_data NAME...: checks that everything from `write_data` is readable and intact.
has_data() {
  local name
  for name in "$@"; do
    atoll object get "$name/object" - | cmp - "$name.object" || return
    atoll get "$name" key-{01..40} | diff - <(records_of "$name") || return
  done
}

# Appends settings that pack object data within seconds instead of ten minutes.
pack_quickly() { printf '\n[storage]\npack_after_ms = 1000\npack_interval_ms = 1000\n' >>regions.toml; }

# set_option ID LINE: adds or replaces a setting of a region or a node in regions.toml.
set_option() {
  sed -i "/^id = \"$1\"/,/^\$/ { /^${2%% *} = /d }" regions.toml
  sed -i "/^id = \"$1\"/a $2" regions.toml
}

# reload NODE...: reloads the configuration of each node in turn.
reload() {
  local node
  for node in "$@"; do on "$node" atoll config reload; done
}

# lose_node NODE...: kills each node and deletes its data directory.
lose_node() {
  local node
  for node in "$@"; do
    stop_node "$node" KILL
    rm -r "data/$node" "$node.log"
  done
}

# add_node NODE MEMBER: starts a node with an empty data directory, and adds it through the member.
add_node() {
  start_node "$1"
  on "$2" atoll node add "$1"
}
