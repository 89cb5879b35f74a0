# A service with a TCP port and an HTTP port for its operators.
# Start an instance with `skein run shop/queue --port 5672 --port admin=15672 -- ./broker`.
kind: Service
namespace: shop
name: queue
protocol: tcp
ports:
  - 5672
  - { name: admin, port: 80, target: 15672, protocol: http }
probe: { http: /health }
probe_port: admin
instances:
  - { node: m3, name: spare, address: "127.0.0.1:5673", ports: { admin: 15673 } }
egress: ["backups.example.com:443"]
edge_namespaces: [ops]
instance_wait: 30s
outage_timeout: 1m
---
kind: Authorization
namespace: shop
name: queue
service: queue
allow:
  - { namespaces: [shop], ports: [5672] }
  - { from: [edge], ports: [admin], methods: [GET] }
---
kind: Listener
name: internal
bind: ":8081"
protocol: http
---
kind: VirtualHost
namespace: ops
name: queue
domains: [queue.ops.example.com]
routes:
  - to: { service: shop/queue, port: admin }
