# What runs before a change, and its clients. A case combines sites. ../README.md describes the format.

shop:
  config:
    Listener/web: { bind: ":$port_web", protocol: http }
    VirtualHost/shop:
      listeners: [web]
      domains: [shop.test]
      routes: [{ match: { path_prefix: /api }, to: api }, { to: pages }]
    Cluster/pages: { endpoints: [$app] }
    Cluster/api: { endpoints: [$api] }
  clients:
    home: { rate: 3 }
    api: { rate: 3, path: /api/items }

# A second listener, with 40 % of the traffic beside `shop`.
partners:
  config:
    Listener/partners: { bind: ":$port_partners", protocol: http }
    VirtualHost/partners: { listeners: [partners], domains: [partners.test], routes: [{ to: partners }] }
    Cluster/partners: { endpoints: [$app] }
  clients:
    partner: { rate: 4, port: $port_partners, host: partners.test, headers: { x-api-key: partner-key } }

# With `shop`: a route with one request in 10 s.
checkout:
  warm_up: 30
  config:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /checkout }, to: checkout }
        - { match: { path_prefix: /api }, to: api }
        - { to: pages }
    Cluster/checkout: { endpoints: [$app] }
  clients:
    checkout: { rate: 0.1, path: /checkout }

# With `shop`: a host without any request.
reports:
  config:
    VirtualHost/reports: { listeners: [web], domains: [reports.test], routes: [{ to: reports }] }
    Cluster/reports: { endpoints: [$app] }
  clients:
    reports: { rate: 0, host: reports.test }

# With `shop`: the backend of the pages fails for 1.5 s every 17 s.
bursts:
  warm_up: 36
  config:
    Cluster/pages: { endpoints: [$bursts] }

# With `shop`.
plugin:
  config:
    Plugin/firewall: { sha256: $sha256_v1, size: $size_v1 }
    VirtualHost/shop: { filters: [{ wasm: { plugin: firewall } }] }

# With `shop`: the pages come from a backend with TLS.
upstream-tls:
  config:
    Secret/backend-ca: { trusted_ca: $pem_root }
    Cluster/pages: { endpoints: [$app_tls], tls: { sni: shop.test, trusted_ca: backend-ca } }

# Most requests use open connections, which a broken handshake does not harm.
https:
  config:
    Secret/shop: { certificate_chain: $pem_shop, private_key: $key_shop }
    Listener/https: { bind: ":$port_https", protocol: http, tls: { certificates: [shop] } }
    VirtualHost/secure: { listeners: [https], domains: [shop.test, www.shop.test], routes: [{ to: secure }] }
    Cluster/secure: { endpoints: [$app] }
  clients:
    regular: { rate: 12, port: $port_https, tls: TLSv1_3 }
    visitor: { rate: 0.7, port: $port_https, tls: TLSv1_2, host: www.shop.test, pooled: false }

passthrough:
  config:
    Listener/sni:
      bind: ":$port_sni"
      protocol: tls_passthrough
      routes: [{ match: { server_names: [shop.test] }, to: origin }]
    Cluster/origin: { endpoints: [$app_tls] }
  clients:
    tunnel: { rate: 1, port: $port_sni, tls: TLSv1_3, pooled: false }

# The pool opens no connection during a roll-out.
database:
  config:
    Listener/db: { bind: ":$port_db", protocol: tcp, to: db }
    Cluster/db: { endpoints: [$echo] }
  clients:
    pool: { rate: 2, protocol: tcp, port: $port_db }
    connect: { rate: 0, protocol: tcp, port: $port_db, pooled: false }

dns:
  config:
    Listener/dns: { bind: ":$port_dns", protocol: udp, to: dns }
    Cluster/dns: { endpoints: [$echo_udp] }
  clients:
    query: { rate: 2, protocol: udp, port: $port_dns }

# The service default/web calls a service with one instance.
payments:
  config:
    Service/payments: { labels: { tier: pci }, instances: [{ node: n2, address: $app }] }
    Authorization/payments: { service: payments, allow: [{ from: [default/web] }] }
  clients:
    balance: { rate: 3, service: payments, path: /v1/balance }
    charge: { rate: 1, service: payments, path: /v1/charge, method: POST }

# A service with an instance on every node, and no Authorization.
stock:
  config:
    Service/stock: { instances: [{ address: $app, labels: { version: v1 } }] }
  clients:
    stock: { rate: 4, service: stock }

# The remaining sites have little traffic: about 3 to 6 requests a second in the whole mesh.
small:
  config:
    Listener/web: { bind: ":$port_web", protocol: http }
    VirtualHost/shop: { listeners: [web], domains: [shop.test], routes: [{ to: pages }] }
    Cluster/pages: { endpoints: [$app] }
  clients:
    home: { rate: 1 }

# With `small`, as are the sites up to `uploads`. No user signs in during a roll-out.
login:
  config:
    Secret/login: { values: { client: client-secret, cookie: $hash_cookie } }
    VirtualHost/shop:
      filters:
        - oidc:
            issuer: $issuer
            trusted_ca: $ca_file
            client_id: app
            client_secret: { secret: login, key: client }
            cookie_secret: { secret: login, key: cookie }
  clients:
    home: { session: kept }
    newcomer: { rate: 0, session: new }
    anonymous: { rate: 0, path: /admin, status: 401 }

tokens:
  config:
    VirtualHost/shop:
      filters: [{ jwt: { issuer: $issuer, audiences: [app], jwks: { url: $issuer/keys, trusted_ca: $ca_file } } }]
  clients:
    home: { token: {} }
    foreign: { rate: 0, token: { aud: other }, status: 401 }

passwords:
  config:
    VirtualHost/shop: { filters: [{ basic_auth: { users: { ann: $password_ann } } }] }
  clients:
    home: { headers: { authorization: $basic_ann } }
    anonymous: { rate: 0, status: 401 }

tickets:
  backends:
    authz: &authz [{ when: "authorization: Ticket valid" }, { status: 401 }]
    authz2: *authz
  config:
    VirtualHost/shop: { filters: [{ ext_authz: { url: "http://$authz/check", timeout: 3s } }] }
  clients:
    home: { headers: { authorization: Ticket valid } }
    anonymous: { rate: 0, status: 401 }

# Only the office may enter, through a load balancer.
office:
  config:
    Listener/web: { trusted_proxies: [127.0.0.2/32] }
    VirtualHost/shop: { filters: [{ authorize: { allow: [{ client_ips: [10.1.0.0/16] }] } }] }
  clients:
    home: { source: 127.0.0.2, headers: { x-forwarded-for: 10.1.0.1 } }
    outsider: { rate: 0, headers: { x-forwarded-for: 10.1.0.1 }, status: 403 }

# The partner uses three quarters of its plan. A new bucket outlasts a roll-out.
plans:
  warm_up: 20
  config:
    Listener/web: { filters: [{ api_key: { keys: { acme: $hash_acme } } }] }
    VirtualHost/shop:
      filters: [{ rate_limit: { requests: 40, per: 1m, by: user, plans: [{ name: partner, users: [acme], requests: 120 }] } }]
  clients:
    home: { rate: 1.5, headers: { x-api-key: acme-key } }

cross-origin:
  config:
    VirtualHost/shop: { filters: [{ cors: { origins: ["https://app.test"] } }] }
  clients:
    home: { headers: { origin: "https://app.test" }, response_headers: { access-control-allow-origin: app.test } }

json:
  backends:
    items:
      - { when: ^GET /missing, status: 404, body: '{"error": 1}', headers: &json { content-type: application/json } }
      - { body: "{}\n", repeat: 1000, headers: *json }
  config:
    Cluster/pages: { endpoints: [$items] }
    VirtualHost/shop: { filters: [{ compress: {} }] }
  clients:
    home: { headers: { accept-encoding: gzip }, response_headers: { content-encoding: gzip } }
    lookup: { rate: 0.3, path: /missing, status: 404, response_headers: { content-type: json } }

# The backend stands in for a gRPC server, which refuses gRPC-Web.
grpc-web:
  backends:
    cart:
      - { when: "content-type: application/grpc-web", status: 415 }
      - { body: "", headers: { content-type: application/grpc, grpc-status: 0 } }
  config:
    # gRPC calls would use HTTP/2, which the scripted backends do not speak.
    Cluster/pages: { endpoints: [$cart], http: h1 }
    VirtualHost/shop: { filters: [{ grpc_web: {} }] }
  clients:
    home:
      method: POST
      path: /shop.Cart/Get
      headers: { content-type: application/grpc-web }
      response_headers: { grpc-status: ^0 }

single-page:
  files:
    v1/index.html: <script src="/assets/app-3f9a1c7e.js"></script>
    v1/assets/app-3f9a1c7e.js: start(1)
  config:
    VirtualHost/shop: { routes: [{ files: { root: $files/v1, fallback: /index.html } }] }
  clients:
    home: { rate: 0.5, headers: { accept: text/html }, scripts: true }
    deep-link: { rate: 0.3, path: /orders/7, headers: { accept: text/html }, body: script }

uploads:
  warm_up: 20
  config:
    VirtualHost/shop: { routes: [{ match: { path: /upload }, to: pages, max_request_body: 10MiB }, { to: pages }] }
  clients:
    upload: { rate: 0.15, nodes: [n1, n3], method: POST, path: /upload, upload: 50000 }

redis:
  config:
    Listener/redis: { bind: ":$port_redis", protocol: tcp, to: redis }
    Cluster/redis:
      endpoints: [$primary, $replica, $replica2]
      probe:
        steps: [{ send: "INFO replication\r\nQUIT\r\n", expect: "role:master" }]
        every: 500ms
        timeout: 3s
        fail_closed: true
  clients:
    writer: { rate: 1, protocol: tcp, port: $port_redis, send: SET a 1, body: OK, pooled: false }

application:
  instances: { orders: [n1, n2, n3] }
  config:
    Service/orders: { nodes: all }
    Secret/db: { values: { password: current } }
    Settings/orders: { env: { DATABASE: $primary, PASSWORD: { secret: db, key: password } } }
  clients:
    orders: { rate: 1.5, service: orders }

# The user aborts a bad change that pauses.
confirmation:
  config:
    RolloutPolicy/default: { confirm_not_judged: true }
