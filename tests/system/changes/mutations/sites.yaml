# Configs that together use every field, and their requests. README.md describes the format.

# Every site has these resources, unless it replaces them.
shared:
  Defaults/default: { edition: v0.5 }
  Listener/web: &web { bind: ":8080", protocol: http }
  Cluster/app: { endpoints: [$app] }
  VirtualHost/site: &site { domains: [site.test], routes: [{ to: app }] }

login:
  config:
    Secret/login: { values: { client: client-secret, cookie: $secret } }
    VirtualHost/site:
      <<: *site
      filters:
        - oidc:
            issuer: $issuer
            trusted_ca: $ca_file
            client_id: app
            client_secret: { secret: login, key: client }
            cookie_secret: { secret: login, key: cookie }
            scopes: [email]
            parameters: { prompt: consent }
            userinfo: true
            claims_to_headers: { email: x-email }
            forward_access_token: true
            callback_path: /auth/callback
            logout_path: /auth/logout
            post_logout_url: $sink_url
            session_lifetime: 8h
            max_stale: 15m
            keep_claims: [groups]
            discovery_url: $issuer
            client_auth: basic
            provider_logout: revoke
            endpoints:
              authorization: $issuer
              token: $issuer
              jwks: $jwks_url
              userinfo: $issuer/userinfo
              revocation: $sink_url
              end_session: $sink_url
      routes:
        - { match: { path_prefix: /public }, skip_filters: [oidc], to: app }
        - { name: private, match: { methods: [GET] }, to: app }
  requests:
    - { path: /public }
    - { path: /admin, session: kept }
    - { path: /admin, session: new }
    - { path: /admin, status: 401, denied: true }
    - { path: /admin, headers: { accept: text/html }, status: 303, denied: true }

addresses:
  config:
    Listener/web: { <<: *web, trusted_proxies: [127.0.0.2/32], trusted_hops: 0, untrusted_forwarded_headers: remove }
    Listener/balanced:
      bind: ":8081"
      protocol: http
      proxy_protocol: { mode: required, trusted_sources: [127.0.0.2/32] }
      connections_per_client: { max: 100, exempt: [10.0.0.0/8] }
    VirtualHost/site: &office
      <<: *site
      listeners: [web, balanced]
      filters: [{ authorize: { allow: [{ client_ips: [10.0.0.0/8] }], dry_run: false } }]
  requests:
    - &forwarded { source: 127.0.0.2, headers: { x-forwarded-for: 10.0.0.1 } }
    - &forged { headers: { x-forwarded-for: 10.0.0.1 }, status: 403, denied: true }
    - { port: 8081, source: 127.0.0.2, proxied: 10.0.0.1 }
    - { port: 8081, proxied: 10.0.0.1, status: 0, denied: true }

jwt:
  config:
    VirtualHost/site:
      <<: *site
      filters:
        - jwt:
            issuer: $issuer
            audiences: [app]
            jwks: { url: $jwks_url, trusted_ca: $ca_file, refresh: 5m, timeout: 10s }
            from: [{ header: x-token, prefix: "Token " }, { query: token }, { cookie: token }]
            optional: false
            forward: true
            clock_skew: 30s
            require_expiration: true
            claims_to_headers: { sub: x-user }
            payload_header: x-payload
      routes:
        - { match: { path: /admin }, filters: [{ authorize: { allow: [{ claims: { sub: ann } }] } }], to: app }
        - to: app
  requests:
    - { path: /admin, headers: { x-token: Token $token } }
    - { path: "/query?token=$token" }
    - { path: /cookie, headers: { cookie: token=$token } }
    - { status: 401, denied: true }
    - { path: /admin, headers: { x-token: Token $token_guest }, status: 403, denied: true }
    - { headers: { x-token: Token $token_foreign }, status: 401, denied: true }
    - { headers: { x-token: Token $token_eternal }, status: 401, denied: true }

jwt-providers:
  config:
    Secret/tokens: { values: { hmac: $secret } }
    VirtualHost/site:
      <<: *site
      filters:
        - jwt:
            providers:
              - { issuer: $issuer, audiences: [app], jwks: { discover: true, trusted_ca: $ca_file } }
              - { issuer: inline, jwks: { inline: $jwks } }
              - { issuer: pem, jwks: { pem: $public_key } }
              - { issuer: hmac, jwks: { hmac: [{ secret: tokens, key: hmac }] } }
  again: [Secret.values]
  requests:
    - { headers: { authorization: Bearer $token } }
    - { headers: { authorization: Bearer $token_inline } }
    - { headers: { authorization: Bearer $token_pem } }
    - { headers: { authorization: Bearer $token_hmac } }
    - { headers: { authorization: Bearer $token_foreign }, status: 401, denied: true }

passwords:
  config:
    VirtualHost/site:
      <<: *site
      routes:
        - match: { path: /staff }
          filters:
            - basic_auth: { users: { ann: $password_hash }, realm: Staff, user_header: x-user, optional: false, forward: true }
          to: app
        - filters:
            - api_key: { keys: { ann: $key_hash }, from: [{ header: x-key }], name_header: x-user, optional: false, forward: true }
          to: app
  requests:
    - { path: /staff, headers: { authorization: $basic } }
    - { path: /staff, status: 401, denied: true }
    - { headers: { x-key: password } }
    - { status: 401, denied: true }

rules:
  config:
    Listener/web:
      <<: *web
      filters:
        - name: policy
          authorize:
            deny:
              - { name: admin, path_prefix: /admin, unless: { headers: [{ name: x-role, exact: admin }] } }
              - { path: /orders, methods: [POST] }
              - { path_template: "/users/{id}", query: [{ name: debug, present: true }] }
              - { path_regex: '.*\.php' }
              - { grpc: shop.Orders }
  requests:
    - { path: /admin, headers: { x-role: admin } }
    - { path: /orders }
    - { path: /admin, status: 403, denied: true }
    - { path: /orders, method: POST, status: 403, denied: true }
    - { path: "/users/1?debug", status: 403, denied: true }
    - { path: /index.php, status: 403, denied: true }

external-authorization:
  config:
    Cluster/authz: { endpoints: [$authz] }
    Cluster/policy: { endpoints: [$sink], http: h2 }
    VirtualHost/site:
      <<: *site
      routes:
        - match: { path: /api }
          filters:
            - ext_authz:
                cluster: authz
                timeout: 10s
                fail_open: false
                status_on_error: 503
                path_prefix: /verify
                request_headers: [x-ticket, x-case, x-status]
                service_headers: { x-gateway: edge }
                upstream_headers: [x-user]
                client_headers_on_denial: [x-user]
                client_headers_on_success: [x-powered-by]
                body: { max_size: 2KiB, allow_partial: true }
          to: app
        - match: { path: /page }
          filters:
            - ext_authz: { protocol: forward_auth, cluster: authz, path: /auth, sign_in: { url: /start, return_parameter: back, absolute_return: true, follow_location: true } }
          to: app
        - match: { path: /grpc }
          filters:
            - ext_authz: { protocol: grpc, cluster: policy, context_extensions: { area: a }, body: { pack_as_bytes: true } }
          to: app
        - { filters: [{ ext_authz: { url: $authz_url, timeout: 10s } }], to: app }
  requests:
    - { path: /api, method: POST, upload: 3000, headers: { x-ticket: valid } }
    - { path: /api, status: 401, denied: true }
    - { path: /page, headers: { accept: text/html }, status: 302, denied: true }
    - { status: 401, denied: true }

tls:
  config:
    Secret/site: { certificate_chain: $chain, private_key: $key }
    Secret/partners: { trusted_ca: $ca }
    Listener/web:
      <<: *web
      http3: true
      http3_advertised_port: 443
      sni_domains: [site.test]
      tls: { certificates: [site], mode: required, strict_sni: true, minimum_version: TLSv1_2, handshake_timeout: 30s }
    Listener/partners:
      bind: ":8081"
      protocol: http
      tls:
        certificates: [site]
        alpn: [http/1.1]
        client_certificate: { trusted_ca: partners, mode: required, subject_alt_names: [partner.test], x_forwarded_client_cert: set }
    VirtualHost/site:
      <<: *site
      routes:
        - { match: { path: /admin }, filters: [{ authorize: { allow: [{ identities: [admin.test] }] } }], to: app }
        - to: app
  requests:
    - { tls: TLSv1_2 }
    - { status: 0, denied: true }
    - &partner { port: 8081, tls: TLSv1_3, certificate: partner }
    - { <<: *partner, path: /admin, status: 403, denied: true }
    - { <<: *partner, certificate: "", status: 0, denied: true }
    - { <<: *partner, certificate: guest, status: 0, denied: true }
    - { <<: *partner, certificate: partner_2, status: 0, denied: true }

upstream-tls:
  config:
    Cluster/app:
      endpoints: [$app]
      tls:
        trusted_ca: $ca_file
        sni: site.test
        auto_sni: false
        subject_alt_names: [site.test]
        certificate: { certificate_chain: $chain_file, private_key: $key_file }
        minimum_version: TLSv1_3
        alpn: [http/1.1]
    Cluster/pinned:
      { endpoints: [$app], tls: { pinned_sha256: [$pin] }, edge_namespaces: [blog], withdrawn_namespaces: [wiki] }
    VirtualHost/site: { <<: *site, routes: [{ match: { path: /pinned }, to: pinned }, { to: app }] }
  requests: [{}, { path: /pinned }]

files:
  config:
    VirtualHost/site:
      <<: *site
      routes:
        - files:
            root: $root
            fallback: /index.html
            extensions: [html]
            index: [start.md]
            precompressed: [gzip]
            content_types: { md: text/x-notes }
  requests:
    - { path: /app.js, headers: { accept-encoding: gzip } }
    - { path: /about }
    - { path: /docs/ }
    - { path: /deep/link }

candidates:
  config:
    VirtualHost/site:
      <<: *site
      routes:
        - files:
            root: $root
            candidates: [{ file: "{path}.html", headers: { set: { x-page: about } } }, { file: "{path}" }]
            builtin_types: false
            default_type: text/plain
  requests: [{ path: /app.js }, { path: /about }]

maintenance:
  config:
    VirtualHost/site:
      <<: *site
      routes: [{ to: app, maintenance: { root: $root, path: /error.html, status: 200 } }]
  requests: [{}]

errors:
  config:
    Listener/web: { <<: *web, error_pages: [{ statuses: [4xx], upstream: true, html: <p>Sorry</p>, json: '"sorry"' }] }
    VirtualHost/site:
      <<: *site
      error_pages: [{ statuses: [500], upstream: true, file: { root: $root, path: /error.html } }]
      routes: [{ to: app, error_pages: [{ statuses: [503], upstream: true, html: <p>Later</p> }] }]
  requests:
    - {}
    - { headers: { x-status: 404, accept: text/html }, status: 404 }
    - { headers: { x-status: 404, accept: application/json }, status: 404 }
    - { path: /broken, headers: { x-status: 500 }, status: 500 }
    - { path: /busy, headers: { x-status: 503 }, status: 503 }

browsers:
  config:
    VirtualHost/site:
      <<: *site
      filters:
        - cors:
            origins: ["https://app.test"]
            origin_regex: ['https://pr[0-9]\.test']
            methods: [PUT]
            headers: [x-token]
            expose_headers: [x-user]
            max_age: 10m
            credentials: true
            private_network: true
        - compress:
            encodings: [gzip, br, zstd]
            min_size: 100B
            content_types: [application/json]
            levels: { gzip: 6, br: 4, zstd: 3 }
            max_active: 64
        - grpc_web: {}
  requests:
    - { headers: { origin: "https://app.test", accept-encoding: gzip } }
    - { headers: { origin: "https://pr1.test" } }
    - { headers: { origin: "https://other.test" } }
    - method: OPTIONS
      headers:
        origin: https://app.test
        access-control-request-method: PUT
        access-control-request-headers: x-token
        access-control-request-private-network: "true"

rate-limits:
  config:
    VirtualHost/site:
      <<: *site
      filters:
        - api_key: { keys: { ann: $key_hash }, optional: true }
        - rate_limit:
            requests: 10000
            per: 10m
            burst: 5000
            concurrent: 50
            by: [client_ip, { header: x-tenant }]
            scope: node
            dry_run: false
            exempt: [127.0.0.2/32]
            headers: true
            plans:
              - { name: staff, users: [ann], unlimited: true }
              - { name: trial, match: { path: /trial }, requests: 1, per: 2h, burst: 1, concurrent: 5 }
  requests:
    - { times: 2 }
    - { path: /trial, times: 3, status: 429 }
    - { path: /trial, times: 2, source: 127.0.0.2 }
    - { path: /trial, times: 2, headers: { x-api-key: password } }

faults:
  config:
    VirtualHost/site:
      <<: *site
      filters:
        - fault: { match: { path: /abort }, abort: { status: 503, grpc_status: 14, percent: 100 }, until: $soon }
        - name: expired
          fault: { delay: { duration: 1ms, percent: 100, max_active: 9 }, for: 10m, started_at: "2021-01-01T00:00:00Z" }
  requests: [{}, { path: /abort, status: 503 }]

plugins:
  config:
    Plugin/firewall: { sha256: $module, size: $module_size }
    VirtualHost/site:
      <<: *site
      filters:
        - wasm:
            plugin: firewall
            config: a
            vm_config: a
            root_id: a
            environment: { LEVEL: info }
            clusters: [app]
            cpu_limit: 5s
            fuel: 5000000
            memory: 32MiB
            max_buffered_body: 4MiB
            pause_headers_only: true
            fail_open: false
  requests: [{}]

matching:
  config:
    Listener/web: { <<: *web, nodes: { tier: edge } }
    Cluster/app: { endpoints: [$app], nodes: { tier: edge } }
    VirtualHost/site:
      <<: *site
      nodes: { tier: edge }
      routes:
        - match:
            path_template: /items/{id}
            client_ips: [127.0.0.1/32]
            headers:
              - { name: x-a, prefix: a }
              - { name: x-b, suffix: b }
              - { name: x-c, contains: c }
              - { name: x-d, regex: d }
              - { name: x-e, present: true, invert: true }
            query: [{ name: a, exact: a }, { name: b, prefix: b }, { name: c, regex: c }]
            parts: [{ name: x-d, regexes: [d], repeated: false }]
          to: app
        - { match: { grpc: shop.Cart }, to: app }
        - { match: { path_regex: "/v[0-9]" }, respond: { status: 200, body: ok, headers: { x-version: a } } }
  requests:
    - { path: "/items/1?a=a&b=b&c=c", headers: { x-a: a, x-b: b, x-c: c, x-d: d } }
    - { path: "/items/1?a=a&b=b&c=c", status: 404 }
    - { path: /v1 }

rewrites:
  config:
    VirtualHost/site:
      <<: *site
      routes:
        - match: { path: /a }
          to: app
          rewrite: { path: /in, host: inner.test, response: { hosts: [inner.test], paths: { /in: /out }, urls: { "http://old.test/": /old/ } } }
        - { match: { path_prefix: /b }, to: app, rewrite: { path_prefix: /in, host_from_header: x-host } }
        - { match: { path_template: "/c/{id}" }, to: app, rewrite: { path_template: "/{id}/in", host_from_endpoint: true } }
        - { to: app, rewrite: { path_regex: { pattern: d, substitution: in }, strip_port: true } }
  requests:
    - { path: /a }
    - { path: /b/1, headers: { x-host: inner.test } }
    - { path: /c/1 }
    - { path: /d, headers: { host: "site.test:8080" } }

redirects:
  config:
    Listener/plain: { bind: ":8081", protocol: http, redirect_to_https: 8443 }
    VirtualHost/site:
      <<: *site
      routes:
        - { match: { path: /a }, redirect: { scheme: https, host: new.test, port: 8443, path: /new, code: 307, strip_query: true } }
        - { match: { path_prefix: /b }, redirect: { path_prefix: /new, strip_port: true } }
        - { match: { path_template: "/c/{id}" }, redirect: { path_template: "/{id}/new" } }
        - { match: { path: /d }, redirect: { path_regex: { pattern: d, substitution: new } } }
        - to: app
  requests:
    - { path: "/a?q", status: 307 }
    - { path: /b/1, headers: { host: "site.test:8080" }, status: 301 }
    - { path: /c/1, status: 301 }
    - { path: /d, status: 301 }
    - { port: 8081, status: 308 }

headers:
  config:
    Secret/token: { values: { a: first, a2: second } }
    Secret/token2: { values: { a: third } }
    Listener/web:
      <<: *web
      headers:
        response: { remove: [x-powered-by], set: { x-a: a }, add: { x-b: b }, add_if_absent: { x-c: c } }
        response_on_success: { set: { x-d: d } }
    Cluster/app: { endpoints: [$app], headers: { request: { set: { x-token: { secret: token, key: a, prefix: a } } } } }
    VirtualHost/site:
      <<: *site
      headers: { response: { set: { x-e: e } } }
      routes: [{ to: app, headers: { request: { set: { x-f: f } } } }]
  again: [Secret.values]
  requests: [{}]

routes:
  config:
    Listener/web:
      <<: [*web, &timeouts { idle_timeout: 1m, head_timeout: 1m, stream_idle_timeout: 1m, request_timeout: 1m }]
      escaped_slashes: decode
      lenient_urls: true
      http2: { max_concurrent_streams: 200, initial_stream_window_size: 1MiB, max_stream_window_size: 32MiB }
      connection_keepalive: { interval: 30s, timeout: 30s }
    VirtualHost/site:
      <<: *site
      escaped_slashes: keep
      buffering: { request: 1MiB, require_length: true, response: 1MiB, retry: 32KiB }
      routes:
        - to: app
          timeout: 1m
          idle_timeout: 1m
          max_stream_duration: 1m
          grpc_timeout_max: 1m
          max_request_body: 4KiB
          buffering: { response: 2MiB }
          upgrades: [websocket]
  requests:
    - { path: /a%2Fb }
    - { path: /100% }
    - { path: /upload, method: POST, upload: 2000 }
    - { path: /upload, method: POST, upload: 5000, status: 413 }
    - { path: /socket, headers: { connection: upgrade, upgrade: websocket } }

retries:
  config:
    VirtualHost/site:
      <<: *site
      routes:
        - to: app
          retry:
            when: [retriable-status-codes, retriable-headers]
            times: 2
            per_try_timeout: 10s
            status_codes: [409]
            headers: [{ name: x-again, present: true }]
            back_off: { base: 1ms, max: 2ms }
            retry_after: 1s
            non_idempotent: true
            hedge: false
  requests: [{}, { method: POST, headers: { x-status: 409 }, status: 409 }]

defaults:
  config:
    Defaults/default:
      <<: *timeouts
      bind_ipv6: true
      links_leave_root: true
      route_timeout: 1m
      connect_timeout: 30s
      drain_timeout: 1m
      max_request_body: 4KiB
      max_head_size: 32KiB
      buffering: { request: 1MiB }
      max_buffer_memory: 64MiB
      retry: { when: [retriable-4xx], times: 1 }
      trusted_proxies: [127.0.0.2/32]
      trusted_hops: 0
      escaped_slashes: keep
      lenient_urls: true
      traffic_sample: true
      namespaces:
        - { name: blog, ports: [8443], node_upstreams: [$sink], hosts: [blog.test], skip_filters: [compress] }
        - { name: tools, restricted: false }
    VirtualHost/site: { <<: *office, listeners: [web] }
  requests:
    - *forged
    - { <<: *forwarded, path: /a%2Fb }
    - { <<: *forwarded, path: /100% }
    - { <<: *forwarded, path: /upload, method: POST, upload: 2000 }
    - { <<: *forwarded, headers: { x-forwarded-for: 10.0.0.1, x-status: 409 }, status: 409 }

balancing:
  config:
    Cluster/app:
      endpoints: [{ address: $app, weight: 2, zone: a, priority: 0, labels: { version: v1 } }]
      balance: ring_hash
      minimum_ring_size: 16
      hash_balance_factor: 150
      prefer_zone: true
      overprovisioning_factor: 120
      subsets: { keys: [[version]], fallback: default, default: { version: v1 } }
    VirtualHost/site:
      <<: *site
      routes:
        - { match: { path: /split }, to: [{ cluster: app, subset: { version: v1 }, weight: 2 }] }
        - { match: { path: /subset }, to: app, subset: { version: v1 } }
        - { match: { path: /sticky }, to: app, sticky: { ttl: 2h, domain: site.test, secure: true, same_site: lax } }
        - to: app
          hash:
            - { header: x-user, terminal: true }
            - { query_parameter: user }
            - { cookie: { name: cart, ttl: 2h, path: /cart, domain: site.test, secure: true, same_site: lax } }
            - { source_ip: true }
  requests: [{}, { headers: { x-user: ann } }, { path: /split }, { path: /subset }, { path: /sticky }]

clusters:
  config:
    Cluster/app:
      endpoints: [$app]
      dns_family: v4_only
      http: h1
      preserve_header_case: true
      forward_expect: true
      max_response_head_size: 256KiB
      max_response_headers: 200
      connect_timeout: 30s
      idle_timeout: 1m
      panic_threshold: 30
      limits: { connections: 99, pending: 99, requests: 99, tunnels: 99, retries: 9, retry_budget: 30 }
      connections:
        max_requests_per_connection: 100000
        max_connection_duration: 2h
        tcp_keepalive: { keepalive_time: 1m, keepalive_interval: 10s, keepalive_probes: 3 }
      slow_start: { window: 30s, aggression: 2, min_weight_percent: 20 }
      outlier:
        consecutive_5xx: 9
        consecutive_gateway_failure: 9
        split_external_local_origin_errors: true
        consecutive_local_origin_failure: 9
        success_rate: true
        success_rate_minimum_hosts: 2
        success_rate_request_volume: 50
        success_rate_stdev_factor: 1800
        failure_percentage_threshold: 85
        failure_percentage_minimum_hosts: 2
        failure_percentage_request_volume: 50
        interval: 1m
        base_ejection_time: 10s
        max_ejection_time: 1m
        max_ejection_time_jitter: 10s
        max_ejection_percent: 50
  again: [Cluster.http]
  requests: [{ method: POST, upload: 10, headers: { expect: 100-continue } }]

streams:
  config:
    Listener/tcp: { bind: ":8081", protocol: tcp, to: proxied, filters: [{ authorize: { allow: [{ client_ips: [127.0.0.1/32] }] } }] }
    Listener/sni:
      bind: ":8083"
      protocol: tls_passthrough
      routes: [{ match: { server_names: [site.test], alpn: [http/1.1] }, to: app }]
    Cluster/proxied: { endpoints: [$app], proxy_protocol: v1 }
  again: [Listener.filters]
  requests:
    - { port: 8081 }
    - { port: 8081, source: 127.0.0.2, status: 0, denied: true }
    - { port: 8083, tls: TLSv1_3 }

datagrams:
  config:
    Listener/udp: { bind: ":8082", protocol: udp, to: echo }
    Cluster/echo: { endpoints: [$udp] }
  again: [Listener.to]
  requests: [{ port: 8082, udp: true }]

services:
  config:
    Service/api:
      nodes: [n1]
      protocol: http
      ports: [80, { name: admin, port: $sink_port, target: $app_port, protocol: http }]
      user: root
      instances: [{ address: $app, ports: { admin: $app_port }, name: first, node: n1, labels: { version: v1 }, weight: 2 }]
      egress: [$sink]
      keys: { prefix: app/, access: readwrite }
      edge_namespaces: [shop]
      withdrawn_namespaces: [wiki]
      upgrades: [websocket]
      balance: round_robin
      limits: { requests: 99 }
      connect_timeout: 30s
      instance_wait: 1s
      outage_timeout: 1m
      idle_timeout: 1m
      panic_threshold: 30
      slow_start: { window: 30s }
      outlier: { consecutive_5xx: 99 }
      subsets: { keys: [[version]] }
      prefer_zone: false
    VirtualHost/site:
      <<: *site
      routes:
        - { match: { path: /split }, to: [{ service: api, port: admin }] }
        - { to: { service: api, port: admin } }
  requests: [{}, { path: /split }, &call { port: $caller, host: api.skein }]

calls:
  config:
    Service/api: &service { instances: [{ address: $app }], instance_wait: 1s }
    Segment/all: { namespaces: [default] }
    Authorization/api:
      service: api
      dry_run: false
      allow:
        - { from: [web], ports: [80], methods: [GET], path_prefix: /v1 }
        - { namespaces: [default], path: /metrics }
        - { segments: [all], path: /status }
      deny: [{ from: [web], path: /v1/admin }]
  requests:
    - { <<: *call, path: /v1 }
    - { <<: *call, path: /metrics }
    - { <<: *call, path: /status }
    - &refused { <<: *call, status: 403, denied: true }
    - { <<: *refused, path: /v1, method: DELETE }
    - { <<: *refused, path: /v1/admin }

segments:
  config:
    Service/api: { <<: *service, labels: { tier: pci } }
    Segment/pci: { namespaces: [default], service_labels: { tier: pci }, networks: [127.0.0.0/8], dry_run: false }
  again: [Service.labels, Segment.namespaces]
  requests: [{}, *refused]

default-deny:
  config:
    Defaults/default: { authorization: { default: deny, dry_run: false } }
    Service/api: *service
  requests: [{}, *refused]

telemetry:
  config:
    Defaults/default:
      access_log:
        - name: main
          mode: opt_out
          format: "%RESPONSE_CODE%"
          path: $log
          when: { errors: true, statuses: [500], flags: [UH], min_duration: 1s, sample_percent: 100 }
        - { name: short, fields: [status] }
      tracing:
        otlp: $sink_url
        protocol: http
        trusted_ca: $ca_file
        headers: { x-team: a }
        service_name: edge
        sample_percent: 100
        client_sampling: true
        propagation: [b3]
        attributes: { region: a }
        header_attributes: { case: x-case }
    VirtualHost/site:
      <<: *site
      access_log: { logs: [main], when: errors }
      tracing: { sample_percent: 100, client_sampling: false }
      routes: [{ to: app, access_log: none, tracing: { client_sampling: true } }]
  requests: [{}]

# The fields of the remaining sites act in the background or on no request here, so no difference is expected.
probes:
  config:
    Cluster/pages:
      endpoints: [$sink]
      probe:
        http: /health
        port: $sink_port
        host: site.test
        every: 1m
        timeout: 30s
        unhealthy_after: 4
        healthy_after: 4
        healthy_statuses: [200]
        hold_new_endpoints: true
        fail_closed: true
        close_sessions: true
    Cluster/steps: { endpoints: [$sink], probe: { steps: [{ send: a, expect: a }, { send_hex: "61", expect_hex: "61" }] } }
    Cluster/grpc:
      endpoints: [$sink]
      http: h2
      http2: { max_concurrent_streams: 9 }
      connections: { connection_keepalive: { interval: 30s, timeout: 30s } }
      probe: { grpc: shop }
  requests: [{}]

background:
  config:
    Defaults/default: { tracing: { zipkin: $sink_url } }
    Service/shadow: { probe: { tcp: true }, probe_port: 80 }
    Cluster/registered: { service: registered }
    Authorization/shadow: { service: shadow, allow: [{ logins: [ann], ports: [80] }] }
    VirtualHost/other:
      domains: [other.test]
      routes:
        - { match: { path: /old }, redirect: { path: /new } }
        - { match: { path: /gone }, respond: { status: 410 } }
        - { match: { path: /shadow }, to: { service: shadow, port: 80, subset: { version: v1 } } }
        - to: app
          filters: [{ jwt: { issuer: pem, jwks: { pem: $public_key } } }, { rate_limit: { requests: 9, per: 1s, by: { claim: sub } } }]
          mirror: [{ to: registered, percent: 100, keep_host: true }, { service: shadow, port: 80, subset: { version: v1 } }]
      expect:
        - { get: /, method: POST, host: other.test, headers: { x-a: a }, client_ip: 10.0.0.1, to: app }
        - { get: /old, redirect: "http://other.test/new" }
        - { get: /old, scheme: https, redirect: "https://other.test/new" }
        - { get: /gone, status: 410 }
  requests: [{}]

issuers:
  config:
    Secret/dns: { values: { tsig: $secret } }
    Listener/internal: { bind: ":8081", protocol: http, tls: { issuer: internal } }
    VirtualHost/site: { <<: *site, listeners: [web] }
    Defaults/default:
      acme:
        directory: $sink_url
        email: ann@site.test
        trusted_ca: $ca_file
        external_account: { key_id: a, key_file: $key_file }
        challenges: [http-01]
        profile: shortlived
        dns:
          rfc2136: { server: $udp, key_name: a, key: { secret: dns, key: tsig }, algorithm: hmac-sha512 }
          use_command: false
          domains: [site.test]
          resolvers: [$udp]
          propagation_timeout: 1m
          propagation_delay: 1s
  requests: [{}]

settings:
  config:
    Service/worker: {}
    Secret/worker: { values: { PASSWORD: a } }
    Settings/worker:
      service: worker
      env: { LEVEL: info }
      env_from: [{ secret: worker }]
      files: { a.json: "1", b.json: "1" }
      schemas: { a.json: { type: integer } }
      unchecked: [b.json]
      overrides: [{ nodes: [n1], env: { LEVEL: debug }, files: { a.json: "2" } }]
      on_change: { signal: HUP }
      start_timeout: 2m
      min_healthy_time: 10s
      fall_back: false
  requests: [{}]

policy:
  config:
    RolloutPolicy/default:
      stage_by_default: false
      stages: [{ nodes: { tier: edge }, bake: 1m }, { count: 3 }, { zones: 1 }, { percent: 50 }]
      bake: 30s
      min_requests: 100
      traffic_timeout: 5m
      on_low_traffic: revert
      hold_timeout: 15m
      watch: 5m
      confirm_not_judged: true
      thresholds: { errors: 1, client_errors: 5, slow_requests: 10, latency_floor: 250ms, unhealthy_endpoints: 50 }
  requests: [{}]
