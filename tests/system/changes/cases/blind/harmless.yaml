# Written by a model from the manual alone.

# A second web server.
add-replica:
  sites: [shop]
  change:
    Cluster/web: { endpoints: [$web1, $web2] }

# The same application at a new address.
move-machine:
  sites: [shop]
  change:
    Cluster/cart: { endpoints: [$cart2] }

# The new version works.
healthy-canary:
  sites: [shop]
  change:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /api/cart }, to: cart }
        - { match: { path_prefix: /api/products }, to: catalog }
        - { match: { path_prefix: /assets }, to: web, headers: { response: { set: { cache-control: "public, max-age=86400" } } } }
        - { match: { path_prefix: /summer-sale }, to: campaign }
        - { to: { web: 80, canary: 20 } }
    Cluster/canary: { endpoints: [$web_next] }

# The usual hardening.
security-headers:
  sites: [shop]
  change:
    VirtualHost/shop: { headers: { response: { set: { x-content-type-options: nosniff, x-frame-options: SAMEORIGIN, referrer-policy: strict-origin-when-cross-origin } } } }

# The campaign has no traffic.
campaign-removed:
  sites: [shop]
  change:
    VirtualHost/shop:
      routes:
        - { match: { path_prefix: /api/cart }, to: cart }
        - { match: { path_prefix: /api/products }, to: catalog }
        - { match: { path_prefix: /assets }, to: web, headers: { response: { set: { cache-control: "public, max-age=86400" } } } }
        - { to: web }
    Cluster/campaign: null

# The server has this path.
health-check-added:
  sites: [shop]
  change:
    Cluster/web: { probe: { http: /healthz, every: 2s }, outlier: { consecutive_5xx: 5 } }

# A new partner gets a key.
new-partner-key:
  sites: [api]
  change:
    VirtualHost/api:
      filters:
        - cors: { origins: ["https://app.shop.test"] }
        - api_key: { name_header: x-client, keys: { app: $hash_app, acme: $hash_acme, globex: $hash_globex, initech: $hash_initech } }
        - rate_limit: { requests: 30, per: 1s, by: client_ip, scope: mesh }

# The busiest client sends 3 requests a second.
rate-limit-lowered:
  sites: [api]
  change:
    VirtualHost/api:
      filters:
        - cors: { origins: ["https://app.shop.test"] }
        - api_key: { name_header: x-client, keys: { app: $hash_app, acme: $hash_acme, globex: $hash_globex } }
        - rate_limit: { requests: 20, per: 1s, by: client_ip, scope: mesh }

# Only names change.
rename:
  sites: [api]
  change:
    VirtualHost/api:
      routes:
        - { name: uploads, match: { path_prefix: /uploads }, to: partner-api }
        - { name: v1, match: { path_prefix: /v1 }, rewrite: { path_prefix: /api }, to: partner-api }
    Cluster/api: null
    Cluster/partner-api: { endpoints: [$partner_api] }

# The release has the same pages.
new-release:
  sites: [static]
  change:
    VirtualHost/static:
      routes:
        - { match: { path_prefix: /assets }, files: { root: $files/r42/public } }
        - { files: { root: $files/r42/public, fallback: /index.html } }

# Clients get the same statuses.
compression-and-error-page:
  sites: [static]
  change:
    VirtualHost/static: { filters: [{ compress: {} }], error_pages: [{ statuses: [404], html: <h1>Not found</h1> }] }

# Bob has left.
employee-removed:
  sites: [staff]
  change:
    VirtualHost/staff:
      routes:
        - match: { path_prefix: /admin }
          filters: [{ basic_auth: { users: { ann: $password_ann } } }]
          to: portal
        - { to: portal }

# The service has one caller.
authorization-narrowed:
  sites: [services]
  change:
    Authorization/orders: { allow: [{ from: [default/web] }] }

# The instances restart one at a time.
log-level:
  sites: [services]
  change:
    Settings/orders: { env: { LOG_LEVEL: warn } }

# Routine tuning.
tcp-probe-and-idle-timeout:
  sites: [cache]
  change:
    Cluster/cache: { probe: { tcp: true } }
    Listener/cache: { idle_timeout: 1h }
