# shellcheck shell=bash
# The tutorial's `sh` blocks are run by docs.py.
configure us-east:1 eu-west:1
start_cluster
atoll placement create eu eu-west
atoll namespace put patients --placement eu
atoll put patients ann 'blood type A'

atoll placement set eu --transit redirect
responds 307 http://127.0.0.1:8101/v1/data/patients/registers/ann
prints 'blood type A' curl -fsSL http://127.0.0.1:8101/v1/data/patients/registers/ann
