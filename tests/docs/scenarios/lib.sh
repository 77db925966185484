# Functions for the scenarios. tests/docs/scenarios.py sources this file and then the scenario, in
# an empty directory. $PROJECT is the repository.
# shellcheck shell=bash
set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR

# Only a new network namespace has its loopback interface down.
ip link show lo | grep -q UP || ip link set lo up

# private_directory PATH...: gives the scenario its own empty copy of each existing directory.
private_directory() {
  local path
  for path in "$@"; do
    mkdir -p "$SCENARIO_DIR/private$path"
    mount --bind "$SCENARIO_DIR/private$path" "$path"
  done
}
private_directory /srv /mnt

# private_changes PATH...: keeps the scenario's changes to each directory, such as /etc, private.
private_changes() {
  local path layers
  for path in "$@"; do
    layers=$SCENARIO_DIR/layers$path
    mkdir -p "$layers/upper" "$layers/work"
    mount -t overlay overlay -o "lowerdir=$path,upperdir=$layers/upper,workdir=$layers/work" "$path"
  done
}

manual() { python3 "$PROJECT/tests/docs/scenarios.py" "$@"; }

# block 'TEXT' ['OLD=>NEW'...]: runs the code block that contains TEXT in this shell, and compares
# its output with the `text` block that follows. Replacements fill in placeholders. The output is
# also available in the file $OUTPUT.
OUTPUT=$SCENARIO_DIR/block.out
block() {
  local block_commands
  block_commands=$(manual commands block "$@")
  printf '$ %s\n' "$block_commands" >&2
  eval "$block_commands" >"$OUTPUT"
  cat "$OUTPUT"
  manual check-output "$1" "$OUTPUT"
}

# step 'TEXT' ['OLD=>NEW'...]: runs only the command that contains TEXT. Use it if the commands of a
# block are alternatives, run on different machines, or keep running (append `&`).
step() {
  local step_command
  step_command=$(manual commands step "$@")
  printf '$ %s\n' "$step_command" >&2
  eval "$step_command"
}

# listing 'TEXT': prints the only code block that contains TEXT, such as a TOML table or a policy.
listing() { manual listing "$1"; }

# prints PATTERN COMMAND...: the command must succeed, and its output must match the pattern.
prints() {
  local output
  output=$("${@:2}" 2>&1) || { printf 'failed: %s\n%s\n' "${*:2}" "$output" >&2; return 1; }
  grep -qE -- "$1" <<<"$output" || { printf 'expected %s from: %s\n%s\n' "$1" "${*:2}" "$output" >&2; return 1; }
}

# fails PATTERN COMMAND...: the command must fail, and its output must match the pattern.
fails() {
  local output
  if output=$("${@:2}" 2>&1); then
    printf 'unexpected success: %s\n%s\n' "${*:2}" "$output" >&2
    return 1
  fi
  grep -qE -- "$1" <<<"$output" || { printf 'expected %s from: %s\n%s\n' "$1" "${*:2}" "$output" >&2; return 1; }
}

# responds STATUS CURL_ARGUMENT...: the response must have the HTTP status.
responds() { prints "^status $1\$" curl -sS --write-out '\nstatus %{http_code}' "${@:2}"; }

# eventually COMMAND...: repeats the command until it succeeds, for up to three minutes. Use it only
# for effects that the manual describes as asynchronous.
eventually() {
  local deadline=$((SECONDS + 180)) output
  until output=$("$@" 2>&1); do
    [ $SECONDS -lt $deadline ] || { printf 'timed out: %s\n%s\n' "$*" "$output" >&2; return 1; }
    sleep 0.5
  done
}

# configure REGION:NODES...: writes regions.toml. Node M of the Nth region has the HTTP port 8M0N,
# the S3 port 9M0N and the QUIC port 7M0N, as with `atoll dev`. Tables can be appended to the file.
configure() {
  local entry region node index=0
  printf 'cluster = "manual"\npartitions = 8\n' >regions.toml
  for entry in "$@"; do
    region=${entry%:*} index=$((index + 1))
    printf '\n[[region]]\nid = "%s"\n' "$region"
    for node in $(seq "${entry#*:}"); do node_table "$region-$node" "${node}0$index"; done
  done >>regions.toml
}

# node_table NODE PORT_SUFFIX: prints the table of a node for regions.toml.
node_table() {
  printf '\n[[region.node]]\nid = "%s"\n' "$1"
  printf '%s = "127.0.0.1:%s"\n' http "8$2" s3 "9$2" quic "7$2"
}

# endpoint_of NODE: prints the node's URL. $SCHEME selects HTTPS.
endpoint_of() {
  local address
  address=$(sed -n "/^id = \"$1\"/,/^http = / s/^http = \"\(.*\)\"/\1/p" regions.toml)
  echo "${SCHEME:-http}://$address"
}

# issue_certificate NODE: creates the CA and the node's certificate in certs/, unless they exist.
issue_certificate() {
  [ -e certs/ca.pem ] || atoll certs init --cluster manual --dir certs
  [ -e "certs/$1.pem" ] || atoll certs issue --region "${1%-*}" --node "$1" --dir certs
}

# start_node NODE [OPTION...]: starts a node of regions.toml with the directory data/NODE and the
# log NODE.log, and does not wait for it.
declare -A node_pids
start_node() {
  issue_certificate "$1" >/dev/null
  atoll serve --config regions.toml --region "${1%-*}" --node "$1" --data "data/$1" "${@:2}" >>"$1.log" 2>&1 &
  node_pids[$1]=$!
}

# stop_node NODE [SIGNAL]: stops a node and waits for it to exit.
stop_node() {
  kill "-${2:-TERM}" "${node_pids[$1]}"
  wait "${node_pids[$1]}" || true
}

# wait_until_ready NODE...: waits for the readiness probe.
wait_until_ready() {
  local node
  for node in "$@"; do eventually curl -fsSk "$(endpoint_of "$node")/health/ready"; done
}

# Starts every node in regions.toml, and waits until all are ready.
start_cluster() {
  local nodes node
  nodes=$(sed -n '/^\[\[region.node\]\]/ { n; s/^id = "\(.*\)"/\1/p }' regions.toml)
  for node in $nodes; do start_node "$node"; done
  # shellcheck disable=SC2086 # node IDs have no spaces
  wait_until_ready $nodes
}

# The trace records the commands that ran, for comparison with the commands in running text.
exec {BASH_XTRACEFD}>"$SCENARIO_DIR/trace"
PS4=$'\x1e'
set -x
