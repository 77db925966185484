# shellcheck shell=bash
# Network: host
# pip needs the network. The cases in tests/integrations test the backends against a cluster.
python3 -m venv venv
PATH=$PWD/venv/bin:$PATH
ln -s "$PROJECT/src" src

block 'pip install'
python3 -c 'import atoll_client.django.cache, atoll_client.django.sessions, atoll_client.limits'
