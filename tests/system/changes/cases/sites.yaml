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
