# shellcheck shell=bash
configure eu-west:1 ap-south:1
start_cluster
export ATOLL_ENDPOINT=http://127.0.0.1:8102

# executed_in REGION KEY: writes through ap-south, and checks which region has executed the write.
executed_in() {
  prints "^atoll-region: $1" curl -fsSi -X PUT -d "$2" "$ATOLL_ENDPOINT/v1/data/shop/registers/$2"
}

step 'region demote'
prints 'ap-south.*secondary' atoll region list
executed_in eu-west forwarded
prints forwarded atoll get shop forwarded
step 'promote ap-south#1'
executed_in ap-south promoted

# Automatic takeover.
step 'region demote'
stop_node eu-west-1 KILL
eventually executed_in ap-south takeover
start_node eu-west-1
eventually executed_in eu-west returned

# Manual takeover.
atoll region demote ap-south
atoll namespace put bank --home-region eu-west
atoll put bank owner ada --consistency strong
stop_node eu-west-1 KILL
block 'region evict' 'eu-west --force=>eu-west --force --yes'
executed_in ap-south evicted
prints ada atoll get bank owner --consistency strong
for key in forwarded promoted takeover returned; do prints "$key" atoll get shop "$key"; done
