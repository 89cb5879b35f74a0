# Written by a model from the manual alone.

# A wider catalog route shadows the cart.
broad-prefix-first:
  sites: [shop]
  change:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /api }, to: catalog }
        - { match: { path_prefix: /api/cart }, to: cart }
        - { match: { path_prefix: /assets }, to: web, headers: { response: { set: { cache-control: "public, max-age=86400" } } } }
        - { match: { path_prefix: /summer-sale }, to: campaign }
        - { to: web }

# A tidy-up removes one domain too many.
www-dropped:
  sites: [shop]
  change:
    VirtualHost/shop: { domains: [shop.test] }

# The cluster is copied from staging.
staging-endpoint:
  sites: [shop]
  change:
    Cluster/cart: { endpoints: [$cart_staging] }

# A general timeout is shorter than a payment.
timeout-cuts-checkout:
  sites: [shop]
  change:
    Defaults/default: { route_timeout: 500ms }

# The assets' header moves to the host.
private-pages-cacheable:
  sites: [shop]
  change:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /api/cart }, to: cart }
        - { match: { path_prefix: /api/products }, to: catalog }
        - { match: { path_prefix: /summer-sale }, to: campaign }
        - { to: web }
      headers: { response: { set: { cache-control: "public, max-age=86400" } } }

# Nothing listens on the canary's port.
canary-port-typo:
  sites: [shop]
  change:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /api/cart }, to: cart }
        - { match: { path_prefix: /api/products }, to: catalog }
        - { match: { path_prefix: /assets }, to: web, headers: { response: { set: { cache-control: "public, max-age=86400" } } } }
        - { match: { path_prefix: /summer-sale }, to: campaign }
        - { to: { web: 75, canary: 25 } }
    Cluster/canary: { endpoints: [$dead] }

# The redirect also applies to its target.
canonical-redirect-loop:
  sites: [shop]
  change:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /api/cart }, to: cart }
        - { match: { path_prefix: /api/products }, to: catalog }
        - { match: { path_prefix: /assets }, to: web, headers: { response: { set: { cache-control: "public, max-age=86400" } } } }
        - { match: { path_prefix: /summer-sale }, to: campaign }
        - { match: { path: / }, redirect: { host: www.shop.test } }
        - { to: web }

# The partner still uses the old key.
key-rotated-early:
  sites: [api]
  change:
    VirtualHost/api:
      filters:
        - cors: { origins: ["https://app.shop.test"] }
        - api_key: { name_header: x-client, keys: { app: $hash_app, acme: $hash_acme, globex: $hash_globex2 } }
        - rate_limit: { requests: 30, per: 1s, by: client_ip, scope: mesh }

# The new origin should have been added.
cors-origin-replaced:
  sites: [api]
  change:
    VirtualHost/api:
      filters:
        - cors: { origins: ["https://beta.shop.test"] }
        - api_key: { name_header: x-client, keys: { app: $hash_app, acme: $hash_acme, globex: $hash_globex } }
        - rate_limit: { requests: 30, per: 1s, by: client_ip, scope: mesh }

# It should be 15 a second.
rate-limit-unit:
  sites: [api]
  change:
    VirtualHost/api:
      filters:
        - cors: { origins: ["https://app.shop.test"] }
        - api_key: { name_header: x-client, keys: { app: $hash_app, acme: $hash_acme, globex: $hash_globex } }
        - rate_limit: { requests: 15, per: 1m, by: client_ip, scope: mesh }

# It should be 10MiB.
body-limit-unit:
  sites: [api]
  change:
    VirtualHost/api:
      routes:
        - { match: { path_prefix: /uploads }, to: api, max_request_body: 10KiB }
        - { match: { path_prefix: /v1 }, rewrite: { path_prefix: /api }, to: api }

# An edit drops the prefix rewrite.
rewrite-lost:
  sites: [api]
  change:
    VirtualHost/api:
      routes:
        - { match: { path_prefix: /uploads }, to: api }
        - { match: { path_prefix: /v1 }, to: api, timeout: 30s }

# Deep links need the fallback.
fallback-dropped:
  sites: [static]
  change:
    VirtualHost/static:
      routes:
        - { match: { path_prefix: /assets }, files: { root: $files/r41/public } }
        - { files: { root: $files/r41/public, extensions: [html] } }

# The root lacks /public.
root-one-level-up:
  sites: [static]
  change:
    VirtualHost/static:
      routes:
        - { match: { path_prefix: /assets }, files: { root: $files/r42 } }
        - { files: { root: $files/r42, fallback: /index.html } }

# The new route lacks its parent's filter.
export-without-password:
  sites: [staff]
  change:
    VirtualHost/staff:
      routes:
        - { match: { path_prefix: /admin/export }, to: portal, timeout: 5m }
        - match: { path_prefix: /admin }
          filters: [{ basic_auth: { users: { ann: $password_ann, bob: $password_bob } } }]
          to: portal
        - { to: portal }

# The old load balancer is still in use.
trusted-proxies-early:
  sites: [staff]
  change:
    Listener/web: { trusted_proxies: [127.0.9.0/28] }

# Header hardening signs users out.
cookie-stripped:
  sites: [staff]
  change:
    VirtualHost/staff: { headers: { request: { remove: [cookie, x-debug] }, response: { remove: [server] } } }

# The caller also sends POST requests.
authorization-get-only:
  sites: [services]
  change:
    Authorization/orders: { allow: [{ from: [default/web], methods: [GET] }] }

# The application starts, but serves its placeholder.
variable-misspelled:
  sites: [services]
  change:
    Settings/orders: { env: { GREETING: null, GRETING: orders } }

# The server reads the PROXY header as a command.
proxy-protocol-unsupported:
  sites: [cache]
  change:
    Cluster/cache: { proxy_protocol: v1 }
