# Configuration of one Skein node: `skein node --config /etc/skein/node.yaml`.
# Every key is a flag of `skein node` (see skein-node(1)); flags override this file.
# `skein init` and `skein join` read it too, and need no change to it: /etc/skein/skein.env selects
# the command. `skein node` runs a single node whose own ports are reachable from this machine only.
# Listeners, routes and clusters are not set here: write them with `skein apply`.

data-dir: /var/lib/skein

## Identity. The name is unique in the mesh and defaults to the host name.
#name: node1
#zone: eu-west-1a
#labels: { tier: edge }

## From here to the certificates, the settings are for a mesh of three with your own CA, which does
## not use `init` and `join`. Uncomment them BEFORE the first start: a node that has started alone
## has bootstrapped its own mesh, and meshes never merge.
## Every node that joins becomes a store member, and up to seven vote, so run three or five.
#bootstrap-expect: 3
#join: [node1.example.com:7946, node2.example.com:7946, node3.example.com:7946]

## Where the ports listen, and the host at which other nodes and clients reach them.
#client-addr: 0.0.0.0:2379
#peer-addr: 0.0.0.0:2380
#gossip-addr: 0.0.0.0:7946
#advertise: node1.example.com
## With an IP address here, the node starts without DNS.
#advertise-gossip-addr: 192.0.2.1:7946

## Off loopback, the admin port serves only /ready and /metrics.
#admin-addr: 0.0.0.0:9901

## A forward proxy for the node's own calls to https URLs, such as ACME, and the hosts that skip it.
#https-proxy: http://proxy.example.com:3128
#no-proxy: [internal.example.com, 10.0.0.0/8]

## For calls between services: the port that other nodes call, and the local DNS server (or `off`).
#service-bind: 0.0.0.0:7948
#service-dns: 127.77.0.1:53

## Off loopback, gossip needs a key and the store needs TLS. Make the key once with
## `skein keygen -o gossip.key` and copy it to every node. The user `skein` must be able to read
## these files. Certificates must be valid for the advertised host; renewed ones are reloaded.
#gossip-key-file: /etc/skein/gossip.key
#client-cert-file: /etc/skein/node.crt
#client-key-file: /etc/skein/node.key
#client-trusted-ca-file: /etc/skein/ca.crt
#peer-cert-file: /etc/skein/node.crt
#peer-key-file: /etc/skein/node.key
#peer-trusted-ca-file: /etc/skein/ca.crt

## Hourly snapshots. The service may write to this directory, and to no other outside data-dir.
#snapshot-dir: /var/backups/skein

## On stop, /ready fails for drain-delay, then requests in flight get drain-time. Keep their sum
## well below the unit's TimeoutStopSec.
#drain-delay: 5s
#drain-time: 8s

#log-format: json
