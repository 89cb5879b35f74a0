kind: Listener
name: https
bind: ":443"
protocol: http
tls: internal
# A CDN. The clients connect directly.
trusted_proxies: [192.0.2.0/24]
error_pages: [{ statuses: [401], json: '{"status": %RESPONSE_CODE%}' }]
---
kind: Listener
name: http
bind: ":80"
protocol: http
redirect_to_https: 443
---
# The shop's former name.
kind: VirtualHost
name: redirect
listeners: [http]
domains: [store.internal]
filters:
  - authorize: { deny: [{ path_prefix: /admin }] }
error_pages: [{ statuses: [403], file: { root: $SITE, path: /403.html } }]
routes:
  - match: { path_prefix: /news }
    files: { root: $HOME/published }
  - redirect: { scheme: https, host: shop.internal }
---
kind: VirtualHost
name: shop
listeners: [https]
domains: [shop.internal]
headers:
  # Each roll-out raises the number.
  response: { set: { x-release: release-1 } }
filters:
  - cors: { origins: ["https://app.internal"] }
  - rate_limit: { requests: 1000, per: 1s, by: client_ip, scope: mesh, headers: true }
routes:
  - name: account
    match: { path_prefix: /v1/account }
    filters:
      - ext_authz:
          protocol: forward_auth
          url: http://127.0.0.1:8000/session
          upstream_headers: [x-client]
          sign_in: { url: /login }
    to: { service: api }
  - name: cart
    match: { path_prefix: /shop.Cart }
    filters: [{ grpc_web: {} }]
    # An echo is safe to repeat when its instance is lost.
    retry: { when: [connect-failure, reset, refused-stream], times: 2, non_idempotent: true }
    to: { service: api }
  - name: api
    match: { path_prefix: /v1 }
    filters:
      - api_key:
          # The key is "reference-partner-key".
          keys: { partner: "sha256:dfa3587c0209c38cf6f00ccd3514ead17d3970a97e32cc50fd07dd18fbaeebfe" }
          from: [{ header: x-api-key }]
          name_header: x-client
    headers:
      request: { set: { authorization: { secret: api, key: token, prefix: "Bearer " } } }
    to: { service: api }
  - name: app
    match: { path_prefix: /app }
    files:
      root: $SITE
      candidates: [file: "{path}", file: "{path}.page"]
      fallback: /index.html
      default_type: text/html
  - name: pages
    filters: [{ compress: {} }]
    to: { service: web }
