# shellcheck shell=bash
# The tutorial's `sh` blocks are run by docs.py.
start_dev() {
  "$@" >>dev.log 2>&1 &
  dev_pid=$!
  eventually atoll status
}
press_ctrl_c() {
  kill -INT "$dev_pid"
  wait "$dev_pid"
}

# In an empty directory, the cluster has three built-in regions.
start_dev step 'atoll dev' 'atoll=>exec atoll'
prints '^equal' atoll digest --wait 30
responds 200 -L http://127.0.0.1:8101/console
atoll sorted-set set demo leaders ada 20
atoll expire demo leaders 7d --type sorted-set
prints collection_expires_at atoll export demo
atoll persist demo leaders --type sorted-set
press_ctrl_c

# The data survives a restart, here with emulated latency.
start_dev atoll dev --wan
prints '"ada":20[.0]*}}$' atoll export demo
atoll wan set us-east eu-west --rtt 180 --loss 1
prints 'us-east +eu-west +open +180 ms' atoll wan show
press_ctrl_c

# --fresh removes the data. One region is enough to show the additional nodes.
configure us-east:1
start_dev atoll dev --fresh --nodes 3
prints us-east-3 atoll node list
prints '^0$' atoll sorted-set size demo leaders
