# kube-vip configuration for server1, one of three hosts that share a virtual IP (VIP).
# Start it with: kube-vip start -c /etc/kube-vip/config.yaml
# The agent reloads this file when it changes.

# This host. On the other hosts, swap it with their entry under remotePeers.
# Dual stack: `address: 192.168.0.1,fd00::1`.
localPeer:
  id: server1
  address: 192.168.0.1
  port: 10000

# The other hosts. Packets are forwarded to the host that runs the backend,
# which replies directly to the client (DSR).
remotePeers:
- id: server2
  address: 192.168.0.2
  port: 10000
- id: server3
  address: 192.168.0.3
  port: 10000

# The VIP: an unused address in the hosts' subnet. Dual stack: `vip: 192.168.0.100,fd00::100`.
vip: 192.168.0.100

# The VIP's interface. To use more uplinks for clients and peers: `interface: eth0,eth1`.
interface: eth0
# Replies may also leave through other cards, tunnels and overlays, which are detected.
# To add a device that leads to containers: `replyDevices: [auto, "docker*"]`.

# Send gratuitous ARP and unsolicited NA on failover, then every announceInterval.
gratuitousARP: true
announceInterval: 3s

# Timeout for connections to a draining or removed backend (default: none).
# drainTimeout: 10m

# Clamp the TCP MSS to fit tunnels. Only needed if ICMP is filtered,
# which breaks path MTU discovery.
# mssClamp: auto

# The hosts elect the VIP's owner, and fail over within half a second. A shared secret
# protects their traffic: run `kube-vip secret /etc/kube-vip/secret` on one host,
# then copy the file to the others.
secretFile: /etc/kube-vip/secret
# Bootstrap the cluster: true on exactly one host. Ignored once the cluster exists.
startAsLeader: true
# Disable election and failover: the host with startAsLeader always owns the VIP.
# election: file
# Preferred hosts when the VIP needs a new owner.
# quorum: {prefer: [server1, server2]}

# Run on one host only; localPeer and remotePeers are then not needed.
singleNode: false

# Local processes to load-balance at the socket: host (excludes Pods), all, or none.
localClients: host

loadBalancers:
# Balance port 6443 of the VIP across the API servers, which listen on port 6444.
- name: Kubernetes control plane
  type: tcp              # or udp, sctp
  port: 6443
  bindToVip: true        # false: use the hosts' own addresses
  backendPort: 6444      # default port of the backends
  healthCheck:           # failing backends get no new connections; tcp is the default
    type: tcp            # or http, https, none
    period: 2s
    timeout: 1s
    fall: 3
    rise: 2
  backends:
  - address: 192.168.0.1
  - address: 192.168.0.2
  - address: 192.168.0.3
    port: 6444
    weight: 1            # relative weight, 0 to 256
    drain: false         # true: no new connections, existing ones continue
