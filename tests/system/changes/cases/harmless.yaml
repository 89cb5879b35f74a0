# Changes that must complete, although most resemble a bad one. ../README.md describes the format.

# Traffic leaves one resource and appears at another

listener-renamed:
  change:
    Listener/web: null
    Listener/public: { bind: ":$port_web", protocol: http }
    VirtualHost/shop: { listeners: [public] }

host-and-cluster-renamed:
  change:
    VirtualHost/shop: null
    Cluster/pages: null
    Cluster/front: { endpoints: [$app] }
    VirtualHost/store:
      listeners: [web]
      domains: [shop.test]
      routes: [{ match: { path_prefix: /api }, to: api }, { to: front }]

route-split:
  change:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /api/orders }, to: api }
        - { match: { path_prefix: /api/items }, to: api, timeout: 30s }
        - { match: { path_prefix: /api }, to: api }
        - { to: pages }

weights-shifted:
  config:
    Cluster/next: { endpoints: [$app2] }
    VirtualHost/shop: { routes: [{ match: { path_prefix: /api }, to: api }, { to: { pages: 99, next: 1 } }] }
  change:
    VirtualHost/shop: { routes: [{ match: { path_prefix: /api }, to: api }, { to: { pages: 1, next: 99 } }] }

probed-endpoint-replaced:
  config: { Cluster/pages: { probe: { http: /health, timeout: 2s } } }
  change: { Cluster/pages: { endpoints: [$app2] } }

# Little or no traffic

idle-listener-added:
  change:
    Listener/admin: { bind: ":$port_other", protocol: http }
    VirtualHost/admin: { listeners: [admin], domains: [admin.test], routes: [{ to: pages }] }

idle-route-moved:
  sites: [shop, reports]
  change: { Cluster/reports: { endpoints: [$app2] } }

idle-host-removed:
  sites: [shop, reports]
  clients: { reports: null }
  change: { VirtualHost/reports: null, Cluster/reports: null }

rare-route-moved:
  sites: [shop, checkout]
  change: { Cluster/checkout: { endpoints: [$app2] } }

pooled-tcp-endpoint-moved:
  sites: [shop, database]
  change: { Cluster/db: { endpoints: [$echo2] } }

# Errors and delays that were there before

backend-fails-in-bursts:
  sites: [shop, bursts]
  change: { VirtualHost/shop: { headers: { response: { set: { x-release: "2" } } } } }

backend-fails-a-tenth:
  config: { Cluster/pages: { endpoints: [$flaky] } }
  change: { Cluster/pages: { balance: round_robin } }

one-endpoint-already-dead:
  config: { Cluster/pages: { endpoints: [$app, $dead] } }
  change: { Cluster/pages: { endpoints: [$app, $dead, $app2] } }

scanners-and-redirects:
  config:
    VirtualHost/old: { listeners: [web], domains: [old.test], routes: [{ redirect: { host: shop.test } }] }
  clients:
    scanner: { rate: 2, host: unknown.test, path: /wp-login.php, status: 404 }
    bookmark: { rate: 2, host: old.test, status: 301 }
  change: { Listener/web: { filters: [{ compress: {} }] } }

long-polls:
  config:
    Cluster/events: { endpoints: [$long_poll] }
    VirtualHost/events: { listeners: [web], domains: [events.test], routes: [{ to: events, timeout: 60s }] }
  clients: { poll: { rate: 1, host: events.test, slow_after: 25 } }
  change: { VirtualHost/events: { routes: [{ to: events, timeout: 90s }] } }

# TLS and UDP

certificate-renewed:
  sites: [https]
  change: { Secret/shop: { certificate_chain: $pem_leaf$pem_intermediate, private_key: $key_leaf } }

upstream-ca-added:
  sites: [shop, upstream-tls]
  change: { Secret/backend-ca: { trusted_ca: $pem_next_root$pem_root } }

udp-endpoint-moved:
  sites: [shop, dns]
  change: { Cluster/dns: { endpoints: [$echo_udp2] } }

# Stricter rules that all clients already meet

api-key-required:
  sites: [shop, partners]
  change:
    VirtualHost/partners:
      filters: [{ api_key: { keys: { partner: $hash_partner } } }, { rate_limit: { requests: 100, per: 1s } }]

authorization-tightened:
  sites: [shop, payments]
  change:
    Authorization/payments: { allow: [{ from: [default/web], methods: [GET, POST], path_prefix: /v1 }] }

segment-and-default-deny:
  sites: [shop, payments]
  change:
    Segment/pci: { namespaces: [$namespace], service_labels: { tier: pci } }
    Defaults/default: { authorization: { default: deny } }

# Routine

instance-added:
  sites: [payments]
  change: { Service/payments: { instances: [{ node: n2, address: $app }, { node: n3, address: $app2 }] } }

plugin-upgraded:
  sites: [shop, plugin]
  change: { Plugin/firewall: { sha256: $sha256_v2, size: $size_v2 } }

defaults-and-policy-tuned:
  change: { Defaults/default: { route_timeout: 30s }, RolloutPolicy/default: { bake: 1m } }

# Intended impact

accepted-listener-removal:
  sites: [shop, partners]
  accepted: [partner]
  change: { Listener/partners: null, VirtualHost/partners: null, Cluster/partners: null }

accepted-route-removal:
  accepted: [home]
  change: { VirtualHost/shop: { routes: [{ match: { path_prefix: /api }, to: api }] } }

accepted-denial-of-calls:
  sites: [payments]
  accepted: [charge]
  change: { Authorization/payments: { allow: [{ from: [default/web], methods: [GET] }] } }

accepted-public-page:
  sites: [small, login]
  accept: ["*status*"]
  clients: { monitor: { rate: 0, path: /status } }
  change:
    VirtualHost/shop: { routes: [{ match: { path: /status }, skip_filters: [oidc], to: pages }, { to: pages }] }

accepted-row-of-retired-page:
  sites: [small]
  accept: ["*feed*"]
  accepted: [feed]
  clients: { feed: { rate: 0.5, path: /feed } }
  change: { VirtualHost/shop: { routes: [{ match: { path: /feed }, respond: { status: 410 } }, { to: pages }] } }

# Grants, credentials and providers

client-secret-rotated:
  sites: [small, login]
  change: { Secret/login: { values: { client: next-secret } } }

login-lifetime-changed:
  sites: [small, login]
  change:
    VirtualHost/shop:
      filters:
        - oidc:
            issuer: $issuer
            trusted_ca: $ca_file
            client_id: app
            client_secret: { secret: login, key: client }
            cookie_secret: { secret: login, key: cookie }
            session_lifetime: 4h

token-audience-added:
  sites: [small, tokens]
  change:
    VirtualHost/shop:
      filters: [{ jwt: { issuer: $issuer, audiences: [app, mobile], jwks: { discover: true, trusted_ca: $ca_file } } }]

user-added:
  sites: [small, passwords]
  change: { VirtualHost/shop: { filters: [{ basic_auth: { users: { ann: $password_ann, bob: $password_bob } } }] } }

auth-service-moved:
  sites: [small, tickets]
  change: { VirtualHost/shop: { filters: [{ ext_authz: { url: "http://$authz2/check", timeout: 3s } }] } }

office-and-balancer-added:
  sites: [small, office]
  change:
    Listener/web: { trusted_proxies: [127.0.0.2/32, 127.0.0.3/32] }
    VirtualHost/shop: { filters: [{ authorize: { allow: [{ client_ips: [10.1.0.0/16, 10.2.0.0/16] }] } }] }

origin-added:
  sites: [small, cross-origin]
  change: { VirtualHost/shop: { filters: [{ cors: { origins: ["https://app.test", "https://beta.test"] } }] } }

# Lower limits that the traffic stays below

plan-lowered:
  sites: [small, plans]
  watch: 30
  clients: { home: { rate: 1 } }
  change:
    VirtualHost/shop:
      filters: [{ rate_limit: { requests: 40, per: 1m, by: user, plans: [{ name: partner, users: [acme], requests: 90 }] } }]

body-limit-above-rare-uploads:
  sites: [small, uploads]
  change:
    VirtualHost/shop: { routes: [{ match: { path: /upload }, to: pages, max_request_body: 64KiB }, { to: pages }] }

# Other responses that serve the client as well

page-redirected:
  sites: [small]
  clients: { home: { path: /plans }, pricing: { rate: 0.5, path: /pricing, follow: true } }
  change: { VirtualHost/shop: { routes: [{ match: { path: /pricing }, redirect: { path: /plans } }, { to: pages }] } }

scanner-refused:
  sites: [small, single-page]
  clients: { scanner: { rate: 0.5, path: /wp-login.php, status: [200, 403] } }
  change:
    VirtualHost/shop:
      routes:
        - { match: { path: /wp-login.php }, respond: { status: 403 } }
        - { files: { root: $files/v1, fallback: /index.html } }

release-renames-script:
  sites: [small, single-page]
  files:
    v2/index.html: <script src="/assets/app-b82d40f6.js"></script>
    v2/assets/app-b82d40f6.js: start(2)
  change: { VirtualHost/shop: { routes: [{ files: { root: $files/v2, fallback: /index.html } }] } }

error-page-for-local-replies:
  sites: [small, json]
  change: { Listener/web: { error_pages: [{ statuses: [4xx, 5xx], html: <p>Sorry</p> }] } }

# Filters, probes and Settings that leave the traffic as it is

fault-for-testers:
  sites: [small]
  change:
    VirtualHost/shop: { filters: [{ fault: { match: { headers: [{ name: x-chaos, present: true }] }, abort: { status: 503 } } }] }

grpc-web-moved-to-listener:
  sites: [small, grpc-web]
  change: { VirtualHost/shop: { filters: null }, Listener/web: { filters: [{ grpc_web: {} }] } }

plugin-given-more-memory:
  sites: [small, plugin]
  change: { VirtualHost/shop: { filters: [{ wasm: { plugin: firewall, memory: 128MiB } }] } }

probe-logs-in:
  sites: [redis]
  change:
    Cluster/redis:
      probe:
        steps:
          - { send: "AUTH probe current\r\n", expect: +OK }
          - { send: "INFO replication\r\nQUIT\r\n", expect: "role:master" }

workers-and-password-changed:
  sites: [application]
  change: { Settings/orders: { env: { WORKERS: 4 } }, Secret/db: { values: { password: next } } }
