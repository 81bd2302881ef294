# Configuration of kube-vip on server1, one of three hosts that share a virtual IP.
# Start it with: kube-vip start -c /etc/kube-vip/config.yaml
# The running agent takes up changes of this file by itself.

# This host. On the other hosts, swap it with their entry under remotePeers.
# Dual stack: `address: 192.168.0.1,fd00::1`.
localPeer:
  id: server1
  address: 192.168.0.1
  port: 10000

# The other hosts. They balance too: a packet goes to the host whose backend it is for,
# and that host answers the client directly.
remotePeers:
- id: server2
  address: 192.168.0.2
  port: 10000
- id: server3
  address: 192.168.0.3
  port: 10000

# The virtual IP: a free address of the hosts' network. Dual stack: `vip: 192.168.0.100,fd00::100`.
vip: 192.168.0.100

# The network interface the virtual IP lives on. Further ones that packets arrive on and peers are
# reached through: `interface: eth0,eth1`.
interface: eth0
# Overlay devices that carry replies to other hosts' Pods are found by their kind (such as vxlan);
# others are named: `replyDevices: [auto, "tun*"]`.

# Tell the network where the virtual IP is, at once when it moves and again every three seconds.
gratuitousARP: true
announceInterval: 3s

# Connections of a backend that drains or was removed end after this time; without it they live on.
# drainTimeout: 10m

# Tell clients to send TCP segments that fit into tunnels. Only needed where something on their way
# drops ICMP errors, which tell them otherwise.
# mssClamp: auto

# The hosts agree among themselves who owns the virtual IP; one that is lost is replaced within half
# a second. What they say to each other is protected by a secret, the same on all of them:
# `kube-vip secret /etc/kube-vip/secret` on one host, then copy the file to the others.
secretFile: /etc/kube-vip/secret
# The host that may begin the cluster of hosts: true on exactly one of them. It does nothing once
# there is a cluster.
startAsLeader: true
# Without an agreement: the host with startAsLeader owns the virtual IP, and nobody replaces it.
# election: file
# Hosts the virtual IP goes to first when it has to go somewhere.
# quorum: {prefer: [server1, server2]}

# There are no other hosts: no localPeer and no remotePeers are needed then.
singleNode: false

# Processes on this host reach the virtual IP too: host (but not Pods), all, or none.
localClients: host

loadBalancers:
# The virtual IP's port 6443 goes to the API servers, which listen on port 6444.
- name: Kubernetes control plane
  type: tcp              # or udp, sctp
  port: 6443
  bindToVip: true        # false: the port of the hosts' own addresses
  backendPort: 6444      # for backends without a port of their own
  healthCheck:           # what fails gets no new connections; tcp is the default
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
    weight: 1            # a share relative to the others', 0 to 256
    drain: false         # true: no new connections, those it has go on
