# shellcheck shell=bash
. "$PROJECT/tests/docs/scenarios/support/machines.sh"
add_machine a 10.0.0.1
add_machine b 10.0.0.2

# Three commands create a cluster of two regions.
launch a step 'start a secure node'
grep 'Secret key' a.out
on a atoll put shop greeting hello
token=$(on a step 'atoll invite')
launch b step '--join TOKEN' "TOKEN=>$token"
prints '^hello$' on b atoll get shop greeting
halt a
halt b

# The development cluster needs no files.
step 'mkdir atoll-demo'
step 'atoll dev#1' &
for port in 8101 8102 8103; do eventually curl -fsS "http://127.0.0.1:$port/health/ready"; done
atoll put shop greeting hello
atoll digest --wait 30
prints '^hello$' atoll get shop greeting --endpoint http://127.0.0.1:8103
