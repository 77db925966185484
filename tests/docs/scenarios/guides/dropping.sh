# shellcheck shell=bash
configure us-east:1
start_cluster

atoll put logs first entry
step 'namespace delete logs'
fails 'not found' atoll get logs first
atoll put logs second entry
step 'v1/data/logs'
fails 'not found' atoll get logs second

atoll put acme/shop first entry
step 'namespace delete acme/'
fails 'not found' atoll get acme/shop first
step 'v1/data/acme%2F'
