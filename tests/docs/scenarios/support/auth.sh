# Authentication, and credentials for S3 clients.
# shellcheck shell=bash

# Creates auth.key and makes the CLI a cluster admin. Call it before starting the nodes.
enable_authentication() {
  atoll key init --dir certs
  export ATOLL_AUTH_KEY=$PWD/certs/auth.key
}

# printed_key [FILE]: extracts ID.SECRET from the output of `atoll key create` or `atoll key rotate`.
printed_key() { awk '$1 == "key" { print $2 }' "$@"; }

# create_key NAME OPTION...: creates an access key and prints ID.SECRET.
create_key() { atoll key create --wait "$@" | printed_key; }

# with_key ID.SECRET COMMAND...: runs a command with another access key.
with_key() {
  ATOLL_KEY=$1 AWS_ACCESS_KEY_ID=${1%%.*} AWS_SECRET_ACCESS_KEY=${1#*.} "${@:2}"
}

# configure_aws ID.SECRET: points the AWS CLI and SDKs to the first node.
configure_aws() {
  export AWS_ENDPOINT_URL=http://127.0.0.1:9101 AWS_DEFAULT_REGION=us-east-1
  export AWS_ACCESS_KEY_ID=${1%%.*} AWS_SECRET_ACCESS_KEY=${1#*.}
}
