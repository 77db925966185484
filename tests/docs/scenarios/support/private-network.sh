# Two regions on the addresses that the security guides use.
# shellcheck shell=bash

# Like `configure us-east:1 eu-west:1`, but the nodes listen on 10.0.0.1 and 10.0.0.2, each with the
# default ports.
configure_private_network() {
  ip address add 10.0.0.1/32 dev lo
  ip address add 10.0.0.2/32 dev lo
  configure us-east:1 eu-west:1
  sed -Ei 's/127\.0\.0\.1:(...)(.)/10.0.0.\2:\11/' regions.toml
  issue_certificate us-east-1
}

# Makes the nodes serve HTTPS with certs/https.pem.
enable_https() {
  printf '\n[https]\n' >>regions.toml
  # shellcheck disable=SC2034 # used by endpoint_of
  SCHEME=https
}
