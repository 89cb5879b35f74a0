//! Istio's Gateways, VirtualServices, DestinationRules and ServiceEntries.

use import::{Options, Product};

use crate::kubernetes::Imported;
use crate::support::{converted_with, findings};

const GATEWAY: &str = "Gateway web
selector: { istio: public }
servers: [{ port: { number: 80, name: http, protocol: HTTP }, hosts: ['*'] }]
---
";

fn imported(text: &str) -> Imported {
    Imported::new(Product::Istio, text, &[])
}

/// The rules of a VirtualService for `shop.test` on a plain gateway.
fn on_gateway(rules: &str) -> Imported {
    imported(&format!(
        "{GATEWAY}VirtualService shop\nhosts: [shop.test]\ngateways: [web]\nhttp:{rules}"
    ))
}

#[test]
fn a_canary_becomes_a_service_and_its_virtual_host() {
    let imported = imported(
        "VirtualService shop/api
hosts: [api]
http:
- route:
  - { destination: { host: api, subset: stable }, weight: 90 }
  - { destination: { host: api.shop.svc.cluster.local, subset: next }, weight: 10 }
---
DestinationRule shop/api
host: api
trafficPolicy: { loadBalancer: { simple: ROUND_ROBIN }, tls: { mode: ISTIO_MUTUAL } }
subsets: [{ name: stable, labels: { version: v1 } }, { name: next, labels: { version: v2 } }]",
    );
    let expected = "\
kind: VirtualHost
namespace: shop
name: api
domains: [api.shop.skein]
routes:
  - to:
      - { service: api, subset: { version: v1 }, weight: 90 }
      - { service: api, subset: { version: v2 }, weight: 10 }
    retry: { when: [connect-failure, refused-stream, unavailable, cancelled], times: 2 }
---
kind: Service
namespace: shop
name: api
balance: round_robin
";
    assert_eq!(imported.conversion.yaml, expected);
    let report = findings(&imported.conversion);
    assert!(
        matches!(&report[..], [only] if only.contains("taken to be HTTP/1.1")),
        "{report:?}"
    );
}

#[test]
fn matches_and_rewrites_keep_istios_meaning() {
    on_gateway(
        "
- match: [{ uri: { prefix: /api } }]
  rewrite: { uri: /v2, authority: api.internal }
  route: [{ destination: { host: api } }]
- match: [{ uri: { prefix: /docs/ }, ignoreUriCase: true }]
  rewrite: { uri: / }
  route: [{ destination: { host: docs } }]
- match: [{ uri: { regex: '/item/[0-9]+' }, method: { regex: GET|HEAD } }]
  rewrite: { uriRegexRewrite: { match: '^/item/(.*)$', rewrite: '/\\1' } }
  route: [{ destination: { host: items } }]
- match: [{ uri: { exact: /beta }, withoutHeaders: { x-tier: { exact: free } } }]
  route: [{ destination: { host: beta } }]
- match: [{ queryParams: { old: {} } }, { headers: { x-old: { prefix: y } } }]
  redirect: { uri: /new, authority: new.test, redirectCode: 308 }
- directResponse: { status: 410, body: { string: gone } }",
    )
    .blocks(&[])
    .has(&[
        "timeout: 0s",
        "upgrades: [websocket]",
        "escaped_slashes: keep",
    ])
    .routes(
        "
        http://shop.test/apis => forward to api, as /v2s for host api.internal
        http://shop.test/DOCS/a => forward to docs, as /a for
        http://shop.test/docs => respond 410
        http://shop.test/item/7 => forward to items, as /7 for
        POST http://shop.test/item/7 => respond 410
        http://shop.test/beta => forward to beta
        http://shop.test/beta x-tier=gold => forward to beta
        http://shop.test/beta x-tier=free => respond 410
        http://shop.test/a?old => redirect 308 to http://new.test/new?old
        http://shop.test/a x-old=yes => redirect 308
        http://other.test/ => 404",
    );
}

#[test]
fn the_policies_of_a_rule_are_carried_over() {
    on_gateway(
        "
- name: all
  route: [{ destination: { host: api }, headers: { response: { remove: [Server] } } }]
  timeout: 0.5s
  retries: { attempts: 3, perTryTimeout: 100ms, retryOn: 'gateway-error,429' }
  mirror: { host: shadow }
  mirrorPercentage: { value: 0.5 }
  fault: { delay: { fixedDelay: 2s, percentage: { value: 10 } }, abort: { httpStatus: 500 } }
  headers: { request: { set: { X-Site: shop } } }
  corsPolicy: { allowOrigins: [{ exact: 'https://a.test' }], allowMethods: [PUT], maxAge: 24h }",
    )
    .blocks(&[])
    .has(&[
        "mirror: [{ service: shadow, percent: 0.5 }]",
        "timeout: 500ms",
        "when: [gateway-error, retriable-status-codes], times: 3, per_try_timeout: 100ms",
        "non_idempotent: true, status_codes: [429]",
        "request: { set: { x-site: shop } }, response: { remove: [server] }",
        // Without a percentage, Istio aborts nothing.
        "fault: { delay: { percent: 10, duration: 2s } }, cors:",
        "origins: [https://a.test], methods: [PUT], max_age: 1d, headers: []",
    ]);
}

#[test]
fn what_cannot_be_converted_never_widens_a_match_or_falls_through() {
    on_gateway(
        "
- match: [{ sourceLabels: { app: admin } }, { uri: { prefix: / }, haeders: { a: { exact: b } } }]
  route: [{ destination: { host: admin } }]
- match: [{ uri: { prefix: /team } }]
  delegate: { name: missing }
- match: [{ uri: { prefix: /any } }]
  route: [{ destination: { host: '*.test' } }]
- route: [{ destination: { host: web } }]
  headers: { request: { set: { x-request-id: a, x-kept: a } } }",
    )
    .blocks(&[
        "sourceLabels",
        "haeders",
        "`default/missing`",
        "a wildcard",
        "x-request-id",
    ])
    .has(&["set: { x-kept: a }"])
    .routes(
        "
        http://shop.test/ => forward to web
        http://shop.test/team => respond 503
        http://shop.test/any => respond 503",
    );
}

#[test]
fn virtual_services_of_one_host_are_merged_and_delegates_are_inlined() {
    imported(&format!("{GATEWAY}VirtualService a
hosts: [shop.test]
gateways: [web]
http: [{{ route: [{{ destination: {{ host: web }} }}] }}]
---
VirtualService b
hosts: [shop.test]
gateways: [default/web]
http: [{{ match: [{{ uri: {{ prefix: /cart }} }}], delegate: {{ name: cart, namespace: team }}, timeout: 3s }}]
---
VirtualService team/cart
http:
- match: [{{ uri: {{ exact: /cart/pay }} }}]
  route: [{{ destination: {{ host: pay }} }}]
- route: [{{ destination: {{ host: cart }} }}]"))
    .blocks(&[])
    .has(&["timeout: 3s"])
    .routes("
        http://shop.test/cart/pay => forward to team/pay
        http://shop.test/cart/1 => forward to team/cart
        http://shop.test/ => forward to web");
}

#[test]
fn servers_become_listeners_of_every_protocol() {
    imported("Gateway infra/web
selector: { istio: public }
servers:
- { port: { number: 80, protocol: HTTP }, hosts: ['*.test'], tls: { httpsRedirect: true } }
- port: { number: 443, protocol: HTTPS }
  hosts: [default/shop.test, ./admin.test]
  tls: { mode: SIMPLE, credentialName: shop, minProtocolVersion: TLSV1_3 }
- port: { number: 443, protocol: HTTPS }
  hosts: [partner.test]
  tls: { mode: MUTUAL, credentialName: partner }
- { port: { number: 8443, protocol: TLS }, hosts: ['*'], tls: { mode: PASSTHROUGH } }
- { port: { number: 5432, protocol: TCP }, hosts: ['*'] }
---
VirtualService shop
hosts: [shop.test, admin.test, partner.test]
gateways: [infra/web]
http: [{ route: [{ destination: { host: web } }] }]
tls: [{ match: [{ sniHosts: [shop.test] }], route: [{ destination: { host: vault, port: { number: 8200 } } }] }]
tcp: [{ match: [{ port: 5432 }], route: [{ destination: { host: db, port: { number: 5432 } } }] }]")
    .blocks(&["port 443 already has"])
    .has(&["/etc/skein/tls/infra/shop/tls.crt", "minimum_version: TLSv1_3"])
    .routes("
        http://shop.test/a => redirect 301 to https://shop.test/a
        http://other.test/ => redirect 301
        https://shop.test/ => forward to web
        https://admin.test/ => 404
        https://partner.test/ => 404
        tls://shop.test:8443 => goes to vault
        tls://other.test:8443 => closed
        tcp://any:5432 => goes to db");
}

#[test]
fn gateways_on_the_same_port_stay_apart() {
    imported(&format!(
        "{GATEWAY}{}VirtualService admin
hosts: [admin.test]
gateways: [inner]
http: [{{ route: [{{ destination: {{ host: admin }} }}] }}]
---
VirtualService lost
hosts: [lost.test]
gateways: [elsewhere]
http: [{{ route: [{{ destination: {{ host: admin }} }}] }}]",
        GATEWAY.replace("web", "inner").replace("public", "private")
    ))
    .blocks(&["`default/elsewhere` is not in the input"])
    .has(&["nodes: { gateway: private }"])
    .routes("http://admin.test/ => 404\nhttp://lost.test/ => 404");
}

#[test]
fn routes_without_their_gateway_or_subsets_are_still_useful() {
    imported(
        "VirtualService db
hosts: ['*']
gateways: [web]
http: [{ route: [{ destination: { host: web, subset: v2 } }] }]
tcp: [{ match: [{ port: 9000 }], route: [{ destination: { host: db, port: { number: 5432 } } }] }]",
    )
    .blocks(&[])
    .has(&["domains: [*], routes: [to: [{ service: web, subset: { version: v2 } }]"])
    .routes("tcp://any:9000 => goes to db");
}

#[test]
fn each_port_of_a_kubernetes_service_keeps_its_own_routes() {
    imported(
        "Service api
ports: [{ name: http, port: 8080 }, { name: grpc, port: 9090 }]
---
Service cache
ports: [{ name: redis, port: 6379 }]
---
VirtualService api
hosts: [api]
http:
- match: [{ port: 8080 }]
  route: [{ destination: { host: api, port: { number: 8080 } } }]
- match: [{ uri: { prefix: /out } }]
  route: [{ destination: { host: api.other.svc.cluster.local } }]
- route: [{ destination: { host: api, port: { number: 9090 } } }]",
    )
    .blocks(&["another namespace"])
    .has(&[
        "{ name: http, port: 8080 }, { name: grpc, port: 9090, protocol: http2 }",
        "name: cache, protocol: tcp, ports: [6379]",
    ])
    .routes(
        "
        http://api.skein/ => forward to api$
        http://api.skein:9090/ => forward to api:grpc
        http://api.skein:9090/out => respond 503",
    );
}

#[test]
fn traffic_policies_become_settings_and_hash_keys() {
    imported(
        "DestinationRule cart
host: cart
trafficPolicy:
  loadBalancer: { consistentHash: { httpCookie: { name: session, ttl: 0s } } }
  connectionPool: { tcp: { maxConnections: 10, connectTimeout: 30ms }, http: { maxRetries: 4 } }
  outlierDetection: { consecutive5xxErrors: 7, interval: 5s, minHealthPercent: 20 }",
    )
    .blocks(&[])
    .has(&[
        "domains: [cart.skein]",
        "hash: [{ cookie: { name: session, ttl: 0s } }]",
        "balance: ring_hash, connect_timeout: 30ms",
        "limits: { retries: 4, retry_budget: 0, requests: 10 }",
        "outlier: { consecutive_5xx: 7, interval: 5s, success_rate: false }, panic_threshold: 20",
    ]);
}

#[test]
fn hosts_outside_the_mesh_become_clusters() {
    let text = format!("{GATEWAY}ServiceEntry pay
hosts: [pay.example]
resolution: STATIC
ports: [{{ number: 443, name: https, protocol: HTTPS }}]
endpoints:
- {{ address: 192.0.2.1, labels: {{ site: a }}, ports: {{ https: 8443 }} }}
- {{ address: 192.0.2.2, labels: {{ site: b }} }}
---
DestinationRule pay
host: '*.example'
trafficPolicy: {{ portLevelSettings: [{{ port: {{ number: 443 }}, tls: {{ mode: SIMPLE }} }}] }}
subsets: [{{ name: a, labels: {{ site: a }}, trafficPolicy: {{ loadBalancer: {{ simple: RANDOM }} }} }}]
---
VirtualService shop
hosts: [shop.test]
gateways: [web]
http:
- {{ match: [{{ uri: {{ exact: /pay }} }}], route: [{{ destination: {{ host: pay.example, subset: a }} }}] }}
- route: [{{ destination: {{ host: web, subset: v1 }} }}]");
    Imported::new(Product::Istio, &text, &[("web/v1", "127.0.0.1:81"), ("web/v2", "127.0.0.1:82")])
        .blocks(&[])
        .has(&[
            "name: pay.example-a, endpoints: [192.0.2.1:8443], balance: random, tls: { sni: pay.example }",
            "name: web-v1, endpoints: [127.0.0.1:81] kind:",
        ]);
}

#[test]
fn tls_that_sidecars_added_for_callers_is_not_lost_quietly() {
    imported(
        "ServiceEntry pay
hosts: [pay.example]
resolution: DNS
ports: [{ number: 80, name: http, protocol: HTTP, targetPort: 443 }]
---
DestinationRule pay
host: pay.example
trafficPolicy: { tls: { mode: SIMPLE } }",
    )
    .blocks(&["get no TLS"])
    .has(&["endpoints: [pay.example:443], tls: {}"]);
}

#[test]
fn x_forwarded_proto_is_set_where_it_can_differ_from_the_scheme() {
    let convert = |redirects: bool, gateways: &str, matches: &str, scheme: &str| {
        imported(&format!(
            "Gateway web
selector: {{ istio: public }}
servers:
- port: {{ number: 80, protocol: HTTP }}
  hosts: [shop.test]
  tls: {{ httpsRedirect: {redirects} }}
- port: {{ number: 8080, protocol: HTTP }}
  hosts: [other.test]
- port: {{ number: 443, protocol: HTTPS }}
  hosts: [shop.test]
  tls: {{ mode: SIMPLE, credentialName: shop }}
---
VirtualService shop
hosts: [shop.test]
gateways: [{gateways}]
http:
- match: [{matches}]
  headers: {{ request: {{ set: {{ X-Forwarded-Proto: {scheme} }} }} }}
  route: [{{ destination: {{ host: api }} }}]"
        ))
    };
    let set = "x-forwarded-proto: http";
    convert(true, "web", "", "https").blocks(&[]);
    convert(false, "web", "{ port: 443 }", "https").blocks(&[]);
    convert(false, "web", "{ port: 80 }", "http").blocks(&[]);
    convert(false, "web", "", "https").blocks(&[]).has(&[set]);
    convert(true, "web", "", "http").blocks(&[]).has(&[set]);
    convert(true, "web, mesh", "", "https")
        .blocks(&["bypass these routes"])
        .has(&[set]);
}

#[test]
fn a_port_without_a_protocol_is_tcp_unless_it_has_http_rules() {
    let routes = "VirtualService a\nhosts: [a]\nhttp: [{ route: [{ destination: { host: a } }] }]";
    let policy = "AuthorizationPolicy a\nselector: { matchLabels: { app: a } }\n\
                  rules: [{ to: [{ operation: { methods: [GET] } }] }]";
    let upgrade = "DestinationRule a\nhost: a\n\
                   trafficPolicy: { connectionPool: { http: { h2UpgradePolicy: UPGRADE } } }";
    for (port, rules, protocol, is_guess) in [
        ("7000", "", "protocol: tcp", true),
        ("7000, name: http-web", "", "", false),
        ("7000", routes, "", true),
        ("7000", policy, "", true),
        ("50051", routes, "protocol: http2", true),
        ("6379", routes, "protocol: tcp", true),
        ("6379", policy, "protocol: tcp", true),
        ("7000, name: tcp", routes, "protocol: tcp", false),
        ("7000, name: tcp", upgrade, "protocol: tcp", false),
    ] {
        let imported = imported(&format!(
            "Service a\nselector: {{ app: a }}\nports: [{{ port: {port} }}]\n---\n{rules}"
        ));
        imported
            .blocks(&[])
            .has(&[&format!("kind: Service, name: a, {protocol} ports:")]);
        let report = findings(&imported.conversion).concat();
        assert_eq!(
            report.contains("is not declared"),
            is_guess,
            "{port} {rules}"
        );
    }
}

#[test]
fn a_route_to_a_grpc_web_port_translates_its_calls() {
    on_gateway(
        "
- route: [{ destination: { host: a } }]
---
Service a
ports: [{ port: 9000, name: grpc-web }]",
    )
    .blocks(&[])
    .has(&["filters: [{ grpc_web: {} }]", "protocol: http2"]);
}

#[test]
fn manifests_for_another_namespace_need_the_option() {
    let text = "{ apiVersion: v1, kind: Service, metadata: { name: web } }
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: { name: all }
spec: { rules: [{ from: [{ source: { principals: [cluster.local/ns/shop/sa/web] } }] }] }";
    imported(text).blocks(&["pass --namespace shop"]);
    let options = Options {
        namespace: Some("shop".into()),
        ..Options::default()
    };
    let placed = converted_with(Product::Istio, &[("a.yaml", text)], &options);
    assert!(placed.findings.iter().all(|it| !it.impact.is_blocking()));
    assert_eq!(
        (
            placed.resources,
            placed.yaml.matches("namespace: shop").count()
        ),
        (2, 2)
    );
}

#[test]
fn a_namespaces_rule_on_paths_needs_the_protocol_of_each_port() {
    imported(
        "Service a
ports: [{ port: 7687 }]
---
AuthorizationPolicy all
rules: [{ to: [{ operation: { paths: [/metrics] } }] }]",
    )
    .blocks(&["appProtocol"])
    .has(&["protocol: tcp"]);
}

#[test]
fn every_port_is_kept_or_reported() {
    let imported = imported(
        "Service broker
clusterIP: None
ports: [{ port: 5672 }, { name: http-admin, port: 80, targetPort: 15672 }, { port: 53, protocol: UDP }]
---
VirtualService broker
hosts: [broker]
http: [{ route: [{ destination: { host: broker } }], mirror: { host: broker, subset: v2 } }]",
    );
    imported
        .has(&[
            "protocol: tcp, ports: [{ name: port-5672, port: 5672 }",
            "{ name: http-admin, port: 80, target: 15672, protocol: http }",
            "mirror: [{ service: broker, port: 80, subset: { version: v2 } }]",
        ])
        .routes("http://broker.skein:80/ => forward to broker:http-admin");
    let report = findings(&imported.conversion).concat();
    for part in [
        "port 53 of `broker` gets no datagrams",
        "dial the ports of its pods",
        "`--name POD`",
        "skein run broker --isolate --port 5672 --port 15672 --label version=VALUE",
    ] {
        assert!(report.contains(part), "{part}: {report}");
    }
}

#[test]
fn a_connection_limit_becomes_one_on_what_reaches_the_instances() {
    for (protocol, limits) in [
        ("http", "limits: { requests: 1 }"),
        ("grpc", "limits: { requests: 50 }"),
        ("tcp", "tunnels: 1"),
    ] {
        let imported = imported(&format!(
            "Service a
ports: [{{ name: {protocol}, port: 8000 }}]
---
DestinationRule a
host: a
trafficPolicy: {{ connectionPool: {{ tcp: {{ maxConnections: 1 }}, http: {{ http2MaxRequests: 50 }} }} }}"
        ));
        imported.blocks(&[]).has(&[limits]);
        assert!(
            findings(&imported.conversion)
                .concat()
                .contains("maxConnections")
        );
    }
}

#[test]
fn a_service_admits_the_gateway_routes_of_other_namespaces() {
    imported(&format!(
        "{GATEWAY}VirtualService front/shop
hosts: [shop.test]
gateways: [default/web]
http: [{{ route: [{{ destination: {{ host: api.back.svc.cluster.local }} }}] }}]"
    ))
    .blocks(&[])
    .has(&["name: api, edge_namespaces: [front]"]);
}
