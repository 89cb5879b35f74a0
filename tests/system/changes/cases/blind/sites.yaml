# Written by a model from the manual alone.

shop:
  warm_up: 20
  config:
    Listener/web: { bind: ":$port_web", protocol: http }
    VirtualHost/shop:
      listeners: [web]
      domains: [shop.test, www.shop.test, old-shop.test]
      routes:
        - { match: { path_prefix: /api/cart }, to: cart }
        - { match: { path_prefix: /api/products }, to: catalog }
        - { match: { path_prefix: /assets }, to: web, headers: { response: { set: { cache-control: "public, max-age=86400" } } } }
        - { match: { path_prefix: /summer-sale }, to: campaign }
        - { to: web }
    Cluster/web: { endpoints: [$web1] }
    Cluster/cart: { endpoints: [$cart1] }
    Cluster/catalog: { endpoints: [$catalog] }
    Cluster/campaign: { endpoints: [$app] }
  backends:
    web1: &web
      - &health { when: "^GET /healthz " }
      - &assets { when: "^GET /assets/", body: "body { margin: 0 }", headers: { content-type: text/css } }
      - &account { when: "^GET /account ", body: <h1>Ann's orders</h1>, headers: { content-type: text/html, cache-control: "private, no-store" } }
      - { when: "^GET / ", body: <h1>Shop</h1>, headers: { content-type: text/html } }
    web2: *web
    web_next: [*health, *assets, *account, { when: "^GET / ", body: <h1>Shop</h1><p>New in</p>, headers: { content-type: text/html } }]
    cart1: &cart
      - { when: "^POST /api/cart/checkout ", delay: 0.9, body: '{"paid": true, "mode": "live"}', headers: { content-type: application/json } }
      - { when: "^GET /api/cart ", body: '{"items": ["kettle"]}', headers: { content-type: application/json } }
    cart2: *cart
    cart_staging:
      - { when: "^POST /api/cart/checkout ", delay: 0.9, body: '{"paid": true, "mode": "test"}', headers: { content-type: application/json } }
      - { when: "^GET /api/cart ", body: '{"items": []}', headers: { content-type: application/json } }
    catalog: [{ when: "^GET /api/(products|brands)", body: '["kettle"]', headers: { content-type: application/json } }]
  clients:
    home: { rate: 0.35, follow: true, body: Shop }
    www: { rate: 0.25, host: www.shop.test, follow: true, body: Shop }
    assets: { rate: 0.25, path: /assets/site.css, body: margin }
    account: { rate: 0.15, path: /account, headers: { cookie: session=ann }, body: orders, response_headers: { cache-control: private } }
    products: { rate: 0.25, path: /api/products, body: kettle }
    cart: { rate: 0.2, path: /api/cart, headers: { cookie: session=ann }, body: kettle }
    checkout: { rate: 0.1, method: POST, path: /api/cart/checkout, headers: { cookie: session=ann }, body: live }

api:
  warm_up: 20
  config:
    Listener/web: { bind: ":$port_web", protocol: http }
    VirtualHost/api:
      listeners: [web]
      domains: [api.shop.test]
      filters:
        - cors: { origins: ["https://app.shop.test"] }
        - api_key: { name_header: x-client, keys: { app: $hash_app, acme: $hash_acme, globex: $hash_globex } }
        - rate_limit: { requests: 30, per: 1s, by: client_ip, scope: mesh }
      routes:
        - { match: { path_prefix: /uploads }, to: api }
        - { match: { path_prefix: /v1 }, rewrite: { path_prefix: /api }, to: api }
    Cluster/api: { endpoints: [$partner_api] }
  backends:
    partner_api:
      - { when: "^POST /uploads ", status: 201, body: '{"id": 7}', headers: { content-type: application/json } }
      - { when: "^GET /api/(stock|orders)", body: '{"count": 3}', headers: { content-type: application/json } }
  clients:
    acme: { rate: 0.8, host: api.shop.test, source: 127.0.0.21, path: /v1/stock, headers: { x-api-key: acme-key }, body: count }
    upload: { rate: 0.15, host: api.shop.test, source: 127.0.0.21, method: POST, path: /uploads, upload: 40000, headers: { x-api-key: acme-key }, status: 201 }
    globex: { rate: 0.15, host: api.shop.test, source: 127.0.0.22, path: /v1/orders, headers: { x-api-key: globex-key }, body: count }
    browser:
      rate: 0.3
      host: api.shop.test
      source: 127.0.0.23
      path: /v1/orders
      headers: { x-api-key: app-key, origin: "https://app.shop.test" }
      response_headers: { access-control-allow-origin: app.shop.test }
    anonymous: { rate: 0.1, host: api.shop.test, source: 127.0.0.24, path: /v1/orders, status: 401 }

static:
  warm_up: 20
  files:
    r41/public/index.html: <h1>App</h1><script src="/assets/app.js"></script>
    r41/public/assets/app.js: start(41);
    r42/public/index.html: <h1>App</h1><p>Welcome</p><script src="/assets/app.js"></script>
    r42/public/assets/app.js: start(42);
  config:
    Listener/web: { bind: ":$port_web", protocol: http }
    VirtualHost/static:
      listeners: [web]
      domains: [app.shop.test]
      routes:
        - { match: { path_prefix: /assets }, files: { root: $files/r41/public } }
        - { files: { root: $files/r41/public, fallback: /index.html } }
  clients:
    home: { rate: 0.3, host: app.shop.test, headers: &browser { accept: text/html, accept-encoding: gzip }, scripts: true, body: App }
    deep-link: { rate: 0.2, host: app.shop.test, path: /orders/17, headers: *browser, scripts: true, body: App }
    crawler: { rate: 0.05, host: app.shop.test, path: /assets/old.js, status: 404 }

staff:
  warm_up: 20
  config:
    Listener/web: { bind: ":$port_web", protocol: http, trusted_proxies: [127.0.0.0/28] }
    VirtualHost/staff:
      listeners: [web]
      domains: [staff.shop.test]
      filters: [{ authorize: { allow: [{ client_ips: [192.0.2.0/24] }] } }]
      routes:
        - match: { path_prefix: /admin }
          filters: [{ basic_auth: { users: { ann: $password_ann, bob: $password_bob } } }]
          to: portal
        - { to: portal }
    Cluster/portal: { endpoints: [$portal] }
  backends:
    portal:
      - { when: "^GET /admin/export", body: "name,salary", headers: { content-type: text/csv } }
      - { when: "^GET /admin", body: Admin, headers: { content-type: text/html } }
      - { when: "^GET /login", body: Sign in, headers: { content-type: text/html } }
      - { when: "cookie: session=", body: Wiki, headers: { content-type: text/html } }
      - { status: 302, headers: { location: /login } }
  clients:
    wiki: { rate: 0.35, host: staff.shop.test, path: /wiki, headers: { x-forwarded-for: 192.0.2.10, cookie: session=cy }, follow: true, body: Wiki }
    admin: { rate: 0.15, host: staff.shop.test, path: /admin/users, headers: &ann { x-forwarded-for: 192.0.2.11, authorization: $basic_ann }, body: Admin }
    export: { rate: 0.1, host: staff.shop.test, path: /admin/export, headers: *ann, body: salary }
    outsider: { rate: 0.05, host: staff.shop.test, headers: { x-forwarded-for: 203.0.113.9 }, status: 403 }
    no-password: { rate: 0, host: staff.shop.test, path: /admin/export, headers: { x-forwarded-for: 192.0.2.10 }, status: 401 }

services:
  warm_up: 20
  instances: { orders: [n1, n2] }
  config:
    Service/orders: { probe: { http: /health } }
    Settings/orders: { env: { DATABASE: $primary, GREETING: orders, LOG_LEVEL: info } }
    Authorization/orders: { service: orders, allow: [{ from: ["*"] }] }
  clients:
    read: { rate: 0.8, service: orders, path: /orders/17, body: orders }
    write: { rate: 0.2, service: orders, method: POST, path: /orders, body: orders }

cache:
  warm_up: 20
  config:
    Listener/cache: { bind: ":$port_cache", protocol: tcp, to: cache, idle_timeout: 10m }
    Cluster/cache: { endpoints: [$primary] }
  clients:
    pool: { rate: 0.5, protocol: tcp, port: $port_cache, send: SET a 1, body: OK }
    script: { rate: 0.3, protocol: tcp, port: $port_cache, pooled: false, send: PING, body: PONG }
