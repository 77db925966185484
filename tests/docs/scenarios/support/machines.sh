# Several machines for `atoll serve /srv/atoll`. Each has its own network interfaces, /srv and home
# directory. The files of machine NAME are in machines/NAME.
# shellcheck shell=bash

export MACHINES=$PWD/machines ATOLL_PARTITIONS=8
mkdir -p "$MACHINES/bin"
cat >"$MACHINES/bin/atoll" <<'END'
#!/bin/sh
PATH=${PATH#*"$MACHINES/bin:"}
[ -n "${MACHINE:-}" ] || exec atoll "$@"
export HOME="$MACHINES/$MACHINE"
[ "$1" != serve ] || echo $$ >"$HOME/pid"
exec nsenter --net="$HOME/net" unshare --mount sh -c 'mount --bind ~/srv /srv && exec atoll "$@"' - "$@"
END
chmod +x "$MACHINES/bin/atoll"
PATH=$MACHINES/bin:$PATH

# on MACHINE COMMAND...: runs a command, whose calls of `atoll` take place on the machine.
on() { MACHINE=$1 "${@:2}"; }

in_network_of() { nsenter --net="$MACHINES/$1/net" "${@:2}"; }

# add_machine NAME [ADDRESS]: creates a machine with an address in 10.0.0.0/24, or without a network.
add_machine() {
  mkdir -p "$MACHINES/$1/srv"
  touch "$MACHINES/$1/net"
  unshare --net="$MACHINES/$1/net" ip link set lo up
  [ $# -eq 2 ] || return 0
  if ! ip link show switch &>/dev/null; then
    ip link add switch up type bridge
    ip address add 10.0.0.254/24 dev switch
  fi
  ip link add "to-$1" up master switch type veth peer name eth0 netns "$MACHINES/$1/net"
  in_network_of "$1" ip link set eth0 up
  set_address "$1" "$2"
}

set_address() {
  in_network_of "$1" ip address flush dev eth0
  in_network_of "$1" ip address add "$2/24" dev eth0
  in_network_of "$1" ip route replace default via 10.0.0.254
}

# launch MACHINE COMMAND...: runs a command that starts a node in the background, with the log
# MACHINE.log, and waits until the node has printed its URLs.
launch() {
  : >"$1.out"
  on "$@" >"$1.out" 2>>"$1.log" &
  until grep -q 'Atoll is running' "$1.out"; do
    kill -0 $! || { tail -n 5 "$1.log"; return 1; }
    sleep 0.2
  done
}

# serve MACHINE [OPTION...]: starts the machine's node.
serve() { launch "$1" atoll serve /srv/atoll "${@:2}"; }

# halt MACHINE [SIGNAL]: stops the machine's node and waits for it to exit.
halt() {
  local pid
  pid=$(<"$MACHINES/$1/pid")
  kill "-${2:-TERM}" "$pid"
  tail --pid "$pid" --sleep-interval 0.1 --follow /dev/null
}

# lose MACHINE: kills the machine's node and erases its disk.
lose() {
  halt "$1" KILL
  rm -r "${MACHINES:?}/$1/srv/atoll"
}
