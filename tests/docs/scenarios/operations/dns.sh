# Programs: dig
# shellcheck shell=bash
private_changes /etc
for address in 192.0.2.10 192.0.2.20 192.0.2.53 10.1.0.53; do ip address add $address dev lo; done
echo '192.0.2.20 balancer.eu.example.org' | cat /etc/hosts - >hosts
mount --bind hosts /etc/hosts

# The nodes have the addresses of the page's example.
configure us-east:1 eu-west:1
sed -i 's/127.0.0.1:8101/192.0.2.10:443/; s/127.0.0.1:8102/192.0.2.20:443/' regions.toml
printf '\n[https]\n' >>regions.toml
issue_certificate us-east-1
EXISTING_NAMES=192.0.2.10,192.0.2.20
atoll certs https --dir certs --host $EXISTING_NAMES
atoll key init --dir certs
install -D certs/ca.pem /etc/atoll/certs/ca.pem
export ATOLL_CA=certs/ca.pem ATOLL_AUTH_KEY=certs/auth.key ATOLL_ENDPOINT=https://192.0.2.10:443
SCHEME=https start_cluster

# Each client is sent to its nearest region.
listing '[dns]' >>regions.toml
for node in us-east-1 eu-west-1; do atoll config reload --endpoint "$(SCHEME=https endpoint_of $node)"; done
block 'certs https'
atoll dns serve --check
step 'dns serve' &>dns.log &
resolves_to() { prints "IN\s+A\s+$1\$" step 'dig @'; }
eventually prints 'healthy_addresses.*us-east.* 1$' curl -fsS http://10.1.0.53:8053/metrics
eventually prints 'healthy_addresses.*eu-west.* 1$' curl -fsS http://10.1.0.53:8053/metrics
resolves_to 192.0.2.20
prints '^192.0.2.10$' dig @192.0.2.53 photos.s3.atoll.example.org +subnet=10.1.0.0/24 +short

# A drain moves the global name, but not the regional name.
step 'dns drain'
eventually resolves_to 192.0.2.10
prints 'eu-west.*drained' step 'dns status'
prints '^192.0.2.20$' dig @192.0.2.53 eu-west.atoll.example.org +short
fails last atoll dns drain us-east
step 'dns resume'
eventually resolves_to 192.0.2.20

# A crash causes a failover.
stop_node eu-west-1 KILL
eventually resolves_to 192.0.2.10
