# External authorization: services decide on each request, with Envoy's HTTP and gRPC protocols.

kind: Listener
name: edge
bind: ":8080"
protocol: http
---
kind: VirtualHost
name: shop
domains: [shop.example.com]
routes:
  # A gRPC policy engine, which also sees the start of the body.
  - match: { prefix: /orders }
    filters:
      - ext_authz:
          cluster: policy
          protocol: grpc
          context_extensions: { area: orders }
          body: { max_size: 64KiB, allow_partial: true, pack_as_bytes: true }
    to: shop
  # A helper on the same machine, which the pages can do without.
  - match: { prefix: /offers }
    filters:
      - ext_authz: { url: "http://127.0.0.1:9191/check", timeout: 50ms, fail_open: true }
    to: shop
  # A login service, which redirects to its own page and renews the session cookie.
  - filters:
      - ext_authz:
          cluster: login
          path_prefix: /verify
          request_headers: [cookie]
          service_headers: { x-gateway: edge }
          upstream_headers: [x-user, x-auth-*]
          client_headers_on_denial: [set-cookie]
          client_headers_on_success: [set-cookie]
          status_on_error: 503
    to: shop
expect:
  - { get: /, to: shop }
---
kind: Cluster
name: shop
endpoints: ["10.0.0.1:8000"]
---
kind: Cluster
name: login
endpoints: ["10.0.0.2:4180"]
---
kind: Cluster
name: policy
endpoints: ["10.0.0.3:9191"]
http: h2
