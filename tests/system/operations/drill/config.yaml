# The config of the drill. `$NAME` is the address of the backend NAME, and `$home` the check's directory.
kind: Defaults
access_log: { name: shop, mode: opt_in, path: $home/logs/access.log }
tracing: { otlp: "http://$collector" }
---
{ kind: Listener, name: edge, bind: ":8080", protocol: http }
---
kind: Listener
name: secure
bind: ":8443"
protocol: http
tls: { certificates: [{ certificate_chain: $home/site.pem, private_key: $home/site.key }] }
---
kind: Listener
name: partners
bind: ":8444"
protocol: http
tls: { certificates: [{ certificate_chain: $home/partners.pem, private_key: $home/partners.key }] }
---
{ kind: Listener, name: portal, bind: ":8445", protocol: http, tls: { certificates: [portal-tls] } }
---
{ kind: Listener, name: database, bind: ":5432", protocol: tcp, to: postgres }
---
{ kind: Listener, name: datagrams, bind: ":5140", protocol: udp, to: syslog, idle_timeout: 5s }
---
{ kind: VirtualHost, name: shop, domains: [shop.test], access_log: { logs: [shop] }, routes: [{ to: shop }] }
---
{ kind: Cluster, name: shop, endpoints: ["$shop"] }
---
{ kind: VirtualHost, name: probed, domains: [probed.test], routes: [{ to: probed }] }
---
{ kind: Cluster, name: probed, endpoints: ["$probed"], probe: { http: /, timeout: 5s } }
---
{ kind: VirtualHost, name: unprobed, domains: [unprobed.test], routes: [{ to: unprobed }] }
---
{ kind: Cluster, name: unprobed, endpoints: ["$unprobed"] }
---
{ kind: VirtualHost, name: pair, domains: [pair.test], routes: [{ to: pair }] }
---
{ kind: Cluster, name: pair, endpoints: ["$shop", "$replica"], probe: { tcp: true, timeout: 5s } }
---
{ kind: Cluster, namespace: team, name: billing, endpoints: ["$billing"], probe: { tcp: true, timeout: 5s } }
---
{ kind: VirtualHost, name: search, domains: [search.test], routes: [{ to: search }] }
---
{ kind: Cluster, name: search, endpoints: ["$search"] }
---
{ kind: VirtualHost, name: payments, domains: [payments.test], routes: [{ to: payments }] }
---
{ kind: Cluster, name: payments, endpoints: ["$payments"], tls: { sni: payments.test, trusted_ca: $home/ca.pem } }
---
{ kind: VirtualHost, name: cart, domains: [cart.test], routes: [{ to: cart }] }
---
{ kind: Cluster, name: cart, endpoints: ["$cart"], http: h2 }
---
{ kind: VirtualHost, name: orders, domains: [orders.test], routes: [{ to: orders }] }
---
{ kind: Cluster, name: orders, endpoints: ["$orders"], http: h2 }
---
{ kind: Cluster, name: postgres, endpoints: ["$postgres"] }
---
{ kind: Cluster, name: syslog, endpoints: ["$syslog"] }
---
{ kind: VirtualHost, name: web, domains: [web.test], routes: [{ to: { service: web } }] }
---
{ kind: Service, name: web, instances: [{ node: a1, address: "$web" }], probe: { tcp: true, timeout: 5s } }
---
kind: VirtualHost
name: guarded
listeners: [edge]
domains: [guarded.test]
filters: [{ ext_authz: { url: "http://$authz", timeout: 5s } }]
routes: [{ to: shop }]
---
{ kind: VirtualHost, name: reports, domains: [reports.test], routes: [{ to: reports }] }
---
{ kind: Cluster, name: reports, endpoints: ["$reports"], limits: { connections: 1, pending: 1 } }
---
{ kind: VirtualHost, name: moved, domains: [moved.test], routes: [{ to: moved }] }
---
{ kind: Cluster, name: moved, endpoints: ["$shop"] }
---
{ kind: Cluster, name: named, endpoints: ["inventory.example.com:80"], dns_family: v4_only }
