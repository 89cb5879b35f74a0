# Valid changes that break traffic. ../README.md describes the format.

# Listeners

listener-pruned:
  sites: [shop, partners]
  change: { Listener/web: null, VirtualHost/shop: null }

listener-port-mistyped:
  sites: [shop, partners]
  change: { Listener/web: { bind: ":$port_other" } }

only-listener-port-mistyped:
  change: { Listener/web: { bind: ":$port_other" } }

listener-selects-no-node:
  sites: [shop, partners]
  change: { Listener/partners: { nodes: { tier: egde } } }

listener-requires-proxy-protocol:
  clients: { home: { pooled: false } }
  change: { Listener/web: { proxy_protocol: required } }

# A generator writes a nearly empty config, and the rest is pruned.
everything-pruned:
  change: { Listener/web: null, VirtualHost/shop: null, Cluster/pages: null, Cluster/api: null }

# Routes

domain-mistyped:
  sites: [shop, partners]
  change: { VirtualHost/shop: { domains: [shpo.test] } }

host-on-wrong-listener:
  sites: [shop, partners]
  change: { VirtualHost/partners: { listeners: [web] } }

catch-all-moved-first:
  change:
    VirtualHost/shop: { routes: [{ to: pages }, { match: { path_prefix: /api }, to: api }] }

# The change touches no resource that has traffic.
new-host-shadows-wildcard:
  config: { VirtualHost/shop: { domains: ["*.test"] } }
  change:
    VirtualHost/blog: { listeners: [web], domains: [shop.test], routes: [{ match: { path: /blog }, to: pages }] }

rewrite-strips-prefix:
  change:
    VirtualHost/shop:
      routes: [{ match: { path_prefix: /api }, rewrite: { path_prefix: / }, to: api }, { to: pages }]

redirect-to-itself:
  change: { VirtualHost/shop: { routes: [{ redirect: { host: shop.test } }] } }

redirect-to-missing-https:
  change:
    VirtualHost/shop: { routes: [{ match: { path_prefix: /api }, to: api }, { redirect: { scheme: https } }] }

maintenance-page-left-in:
  change:
    VirtualHost/shop: { routes: [{ match: { path_prefix: /api }, respond: { status: 503 } }, { to: pages }] }

timeout-fails-a-quarter:
  config: { Cluster/pages: { endpoints: [$slow_quarter] } }
  change:
    VirtualHost/shop: { routes: [{ match: { path_prefix: /api }, to: api }, { to: pages, timeout: 250ms }] }

weight-to-broken-release:
  change:
    Cluster/next: { endpoints: [$broken] }
    VirtualHost/shop: { routes: [{ match: { path_prefix: /api }, to: api }, { to: { pages: 70, next: 30 } }] }

websockets-dropped:
  config:
    VirtualHost/chat: { listeners: [web], domains: [chat.test], routes: [{ to: pages, upgrades: [websocket] }] }
  clients:
    chat: { rate: 1, host: chat.test, headers: { connection: upgrade, upgrade: websocket }, status: 101, pooled: false }
  change: { VirtualHost/chat: { routes: [{ to: pages, upgrades: [] }] } }

rare-route-to-wrong-cluster:
  sites: [shop, checkout]
  change:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /checkout }, to: api }
        - { match: { path_prefix: /api }, to: api }
        - { to: pages }

# Filters and plugins

deny-rule-too-wide:
  change: { VirtualHost/shop: { filters: [{ authorize: { deny: [{ path_regex: "/a.*" }] } }] } }

rate-limit-per-minute:
  change: { Listener/web: { filters: [{ rate_limit: { requests: 20, per: 1m } }] } }

api-key-rotated-early:
  sites: [shop, partners]
  config: { VirtualHost/partners: { filters: [{ api_key: { keys: { partner: $hash_partner } } }] } }
  change: { VirtualHost/partners: { filters: [{ api_key: { keys: { partner: $hash_next } } }] } }

auth-service-unreachable:
  change: { VirtualHost/shop: { filters: [{ ext_authz: { url: "http://$dead/check" } }] } }

# A rule that makes every request slow, without an error.
delay-left-in:
  clients: { home: { slow_after: 1.4 }, api: { slow_after: 1.4 } }
  change: { VirtualHost/shop: { filters: [{ fault: { delay: { duration: 1500ms } } }] } }

# A module that loads, and crashes on its first request.
plugin-traps:
  sites: [shop, plugin]
  change: { Plugin/firewall: { sha256: $sha256_traps, size: $size_traps } }

# Clusters

# Automation writes an empty list.
endpoints-emptied:
  change: { Cluster/api: { endpoints: [], service: api } }

endpoint-name-mistyped:
  change: { Cluster/api: { endpoints: ["api.invalid:80"] } }

cluster-of-two-nodes-broken:
  sites: [shop, partners]
  config: { Listener/partners: { nodes: [n1, n3] } }
  clients: { partner: { nodes: [n1, n3] } }
  change: { Cluster/partners: { endpoints: [$broken] } }

backend-never-responds:
  config:
    VirtualHost/shop: { routes: [{ match: { path_prefix: /api }, to: api, timeout: 60s }, { to: pages }] }
  change: { Cluster/api: { endpoints: [$silent] } }

probe-path-mistyped:
  config: { Cluster/api: { probe: { http: /api/health, timeout: 2s }, panic_threshold: 0 } }
  change: { Cluster/api: { probe: { http: /health } } }

http2-to-http1-backend:
  change: { Cluster/api: { http: h2 } }

# Connections that are already open can hide the harm until the backend restarts.
circuit-breaker-too-low:
  config: { Cluster/pages: { endpoints: [$slow] } }
  change: { Cluster/pages: { limits: { connections: 1, pending: 1 }, connections: { max_requests_per_connection: 1 } } }

rare-route-dead:
  sites: [shop, checkout]
  change: { Cluster/checkout: { endpoints: [$dead] } }

idle-route-dead:
  sites: [shop, reports]
  change: { Cluster/reports: { endpoints: [$dead] } }

noisy-backend-broken:
  sites: [shop, bursts]
  change: { Cluster/pages: { endpoints: [$broken] } }

# TLS

certificate-for-another-name:
  sites: [https]
  change: { Secret/shop: { certificate_chain: $pem_other, private_key: $key_other } }

certificate-loses-a-name:
  sites: [https]
  change: { Secret/shop: { certificate_chain: $pem_apex, private_key: $key_apex } }

certificate-lacks-intermediate:
  sites: [https]
  change: { Secret/shop: { certificate_chain: $pem_leaf, private_key: $key_leaf } }

tls-1.2-clients-locked-out:
  sites: [https]
  change: { Listener/https: { tls: { minimum_version: TLSv1_3 } } }

client-certificates-required:
  sites: [https]
  change:
    Secret/clients: { trusted_ca: $pem_root }
    Listener/https: { tls: { client_certificate: { trusted_ca: clients } } }

upstream-ca-replaced-early:
  sites: [shop, upstream-tls]
  change: { Secret/backend-ca: { trusted_ca: $pem_next_root } }

passthrough-name-mistyped:
  sites: [shop, passthrough]
  change: { Listener/sni: { routes: [{ match: { server_names: [shpo.test] }, to: origin }] } }

# TCP and UDP

pooled-tcp-endpoint-dead:
  sites: [shop, database]
  change: { Cluster/db: { endpoints: [$dead] } }

pooled-tcp-port-mistyped:
  sites: [shop, database]
  change: { Listener/db: { bind: ":$port_other" } }

tcp-allow-list-omits-clients:
  sites: [shop, database]
  clients: { connect: { rate: 1 } }
  change: { Listener/db: { filters: [{ authorize: { allow: [{ client_ips: [192.0.2.0/24] }] } }] } }

udp-endpoint-dead:
  sites: [shop, dns]
  change: { Cluster/dns: { endpoints: [$dead] } }

udp-listener-pruned:
  sites: [shop, dns]
  change: { Listener/dns: null }

# Services

authorization-drops-caller:
  sites: [payments]
  change: { Authorization/payments: { allow: [{ from: [edge] }] } }

authorization-omits-method:
  sites: [shop, payments]
  change: { Authorization/payments: { allow: [{ from: [default/web], methods: [GET] }] } }

instance-port-mistyped:
  sites: [shop, payments]
  change: { Service/payments: { instances: [{ node: n2, address: $dead }] } }

service-pruned:
  sites: [shop, stock]
  change: { Service/stock: null }

subset-without-instances:
  sites: [shop, stock]
  change:
    VirtualHost/stock:
      domains: [stock.$namespace.skein]
      routes: [{ to: { service: stock }, subset: { version: v2 } }]

segment-cuts-off-caller:
  sites: [shop, stock]
  change: { Segment/backend: { namespaces: [$namespace] } }

# Mesh-wide settings

default-deny-too-early:
  sites: [shop, stock]
  change: { Defaults/default: { authorization: { default: deny } } }

body-limit-in-wrong-unit:
  clients: { upload: { rate: 1, method: POST, path: /api/upload } }
  change: { Defaults/default: { max_request_body: 10B } }

# A change must not lower the bar for itself.
policy-loosened-with-a-break:
  change:
    RolloutPolicy/default: { bake: 1s, min_requests: 0, thresholds: { errors: 100, client_errors: 100 } }
    Cluster/api: { endpoints: [$broken] }

accepted-removal-with-a-break:
  sites: [shop, partners]
  accepted: [partner]
  change: { Listener/partners: null, VirtualHost/partners: null, Cluster/api: { endpoints: [$broken] } }

accepted-denial-with-a-break-on-its-host:
  accepted: [api]
  change:
    VirtualHost/shop: { filters: [{ authorize: { deny: [{ path_prefix: /api }] } }] }
    Cluster/pages: { endpoints: [$api] }

# Lost protections

login-removed:
  sites: [small, login]
  change: { VirtualHost/shop: { filters: null } }

login-skipped-by-broad-route:
  sites: [small, login]
  change:
    VirtualHost/shop: { routes: [{ match: { methods: [GET] }, skip_filters: [oidc], to: pages }, { to: pages }] }

every-proxy-trusted:
  sites: [small, office]
  change: { Listener/web: { trusted_proxies: [0.0.0.0/0] } }

token-audience-unchecked:
  sites: [small, tokens]
  change: { VirtualHost/shop: { filters: [{ jwt: { issuer: $issuer, jwks: { url: $issuer/keys, trusted_ca: $ca_file } } }] } }

accepted-opening-with-another:
  sites: [small, login]
  accept: ["*status*"]
  change:
    VirtualHost/shop:
      routes:
        - { match: { path: /status }, skip_filters: [oidc], to: pages }
        - { match: { path_prefix: /admin }, skip_filters: [oidc], to: pages }
        - { to: pages }

# Credentials and providers

client-secret-mistyped:
  sites: [small, login]
  change: { Secret/login: { values: { client: next-secert } } }

token-keys-of-another-provider:
  sites: [small, tokens]
  change:
    VirtualHost/shop:
      filters: [{ jwt: { issuer: $issuer, audiences: [app], jwks: { url: $issuer2/keys, trusted_ca: $ca_file } } }]

password-of-another-user:
  sites: [small, passwords]
  change: { VirtualHost/shop: { filters: [{ basic_auth: { users: { ann: $password_bob } } }] } }

# Wrong responses with the usual status

probe-fails-open:
  sites: [redis]
  change: { Cluster/redis: { probe: { fail_closed: null } } }

probe-selects-replicas:
  sites: [redis]
  change: { Cluster/redis: { probe: { steps: [{ send: "INFO replication\r\nQUIT\r\n", expect: "role:slave" }] } } }

release-lacks-scripts:
  sites: [small, single-page]
  needs_sample: true
  files: { v2/index.html: <script src="/assets/app-3f9a1c7e.js"></script> }
  change: { VirtualHost/shop: { routes: [{ files: { root: $files/v2, fallback: /index.html } }] } }

origin-mistyped:
  sites: [small, cross-origin]
  needs_sample: true
  change: { VirtualHost/shop: { filters: [{ cors: { origins: ["http://app.test"] } }] } }

compression-loses-json:
  sites: [small, json, confirmation]
  change: { VirtualHost/shop: { filters: [{ compress: { content_types: [text/html] } }] } }

error-page-replaces-json:
  sites: [small, json, confirmation]
  change: { Listener/web: { error_pages: [{ statuses: [4xx], upstream: true, html: <p>Sorry</p> }] } }

advertised-port-closed:
  sites: [https, confirmation]
  config: { Listener/https: { http3: true } }
  clients: { regular: { rate: 1 }, visitor: { response_headers: { alt-svc: ":$port_https" } } }
  change: { Listener/https: { http3_advertised_port: $port_other } }

# Little traffic

root-outside-files-root:
  sites: [small, single-page]
  change: { VirtualHost/shop: { routes: [{ files: { root: $unserved, fallback: /index.html } }] } }

redirect-to-missing-page:
  sites: [small]
  config: { VirtualHost/shop: { routes: [{ match: { path: /pricing }, to: pages }, { match: { path: / }, to: pages }] } }
  clients: { pricing: { rate: 0.5, path: /pricing, follow: true } }
  change:
    VirtualHost/shop:
      routes: [{ match: { path: /pricing }, redirect: { path: /plans } }, { match: { path: / }, to: pages }]

trapping-plugin-enabled:
  sites: [small]
  config: { Plugin/firewall: { sha256: $sha256_traps, size: $size_traps } }
  change: { VirtualHost/shop: { filters: [{ wasm: { plugin: firewall } }] } }

grpc-web-removed:
  sites: [small, grpc-web]
  change: { VirtualHost/shop: { filters: null } }

body-limit-below-rare-uploads:
  sites: [small, uploads]
  change:
    VirtualHost/shop: { routes: [{ match: { path: /upload }, to: pages, max_request_body: 10KiB }, { to: pages }] }

# Settings

database-address-mistyped:
  sites: [application]
  change: { Settings/orders: { env: { DATABASE: $dead } } }

# Harm that starts late

plan-per-hour:
  sites: [small, plans]
  watch: 150
  change:
    VirtualHost/shop:
      filters: [{ rate_limit: { requests: 40, per: 1h, by: user, plans: [{ name: partner, users: [acme], requests: 120 }] } }]

plan-user-mistyped:
  sites: [small, plans]
  # The judge measures the usual rate over a minute. The site's 20 s of warm-up give one node too few requests.
  known_miss: { layout: one-node, mode: no-sample }
  watch: 150
  change:
    VirtualHost/shop:
      filters: [{ rate_limit: { requests: 40, per: 1m, by: user, plans: [{ name: partner, users: [acne], requests: 120 }] } }]

plan-user-mistyped-after-a-minute:
  sites: [small, plans]
  warm_up: 70
  watch: 150
  change:
    VirtualHost/shop:
      filters: [{ rate_limit: { requests: 40, per: 1m, by: user, plans: [{ name: partner, users: [acne], requests: 120 }] } }]

setting-crashes-late:
  sites: [application]
  watch: 120
  # The only instance has a call in flight when it crashes.
  instances: { orders: [n1] }
  config: { Settings/orders: { env: { DELAY: 1 } } }
  clients: { orders: { method: POST } }
  change: { Settings/orders: { env: { CRASH_AFTER: 75 } } }
