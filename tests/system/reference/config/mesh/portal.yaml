# The staff's portal. Its CA, name server, provider and upstream run on the laptop.
kind: Listener
name: portal
bind: ":8443"
protocol: http
http3: true
tls:
  issuer: auto
  acme:
    directory: https://$LAPTOP:14000/dir
    trusted_ca: $HOME/pebble.pem
    external_account: { key_id: skein, key_file: $HOME/eab.key }
    dns:
      resolvers: ["$LAPTOP:53"]
      rfc2136: { server: "$LAPTOP:53", key_name: skein, key: { secret: tsig, key: key } }
---
kind: VirtualHost
name: portal
listeners: [portal]
domains: ["*.example.com", staff.example.com]
access_log: { logs: [portal] }
routes:
  - { name: health, match: { path: /healthz }, access_log: none, respond: { status: 200 } }
  - { name: guests, match: { client_ips: [198.51.100.0/24] }, respond: { status: 403 } }
  - name: reports
    match: { path: /reports, client_ips: [$LAPTOP/32] }
    filters:
      - jwt:
          providers: [{ issuer: office, audiences: [reports], jwks: { hmac: [{ secret: reports, key: key }] } }]
    buffering: { request: 1MiB, response: 1MiB }
    to: $LAPTOP:9000
  - { name: packages, match: { path_prefix: /packages }, to: "$LAPTOP:9000" }
  - { name: stock, match: { path: /stock }, to: stock }
  - { name: basket, match: { path: /basket }, to: stock, sticky: { secure: true } }
  - name: staff
    filters:
      - oidc:
          issuer: http://$LAPTOP:9400
          client_id: portal
          cookie_secret: { secret: portal, key: key }
          claims_to_headers: { sub: x-user, issued: x-issued }
          discovery_url: http://$LAPTOP:9400/discovery
          endpoints: { authorization: "http://$LAPTOP:9400/auth" }
          keep_claims: [groups]
          max_stale: 30m
      - authorize: { allow: [claims: { groups: staff }] }
    to: portal
---
kind: Cluster
name: portal
endpoints: ["$LAPTOP:9000"]
probe:
  port: 9001
  steps: [{ send: "GET / HTTP/1.0\r\n\r\n", expect: " 200 OK" }, { expect: primary }]
  timeout: 5s
---
# It has no probe, so only the nodes' own traffic and dials show that the warehouse has lost power.
{ kind: Cluster, name: stock, endpoints: ["$LAPTOP:9000", "$WAREHOUSE:9000"], balance: round_robin }
