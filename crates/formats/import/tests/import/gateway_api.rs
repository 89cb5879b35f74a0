//! The Gateway API's Gateways, routes and policies.

use base64::Engine;
use import::Product;

use crate::kubernetes::Imported;

const GATEWAY: &str = "Gateway public
gatewayClassName: any
listeners: [{ name: http, port: 80, protocol: HTTP }, { name: alt, port: 8080, protocol: HTTP }]
---
";

fn imported(text: &str) -> Imported {
    Imported::new(Product::GatewayApi, text, &[])
}

/// The rules of a route for `shop.test` on a plain gateway.
fn on_gateway(kind: &str, rules: &str) -> Imported {
    imported(&format!(
        "{GATEWAY}{kind} shop\nparentRefs: [{{ name: public }}]\nhostnames: [shop.test]\nrules:{rules}"
    ))
}

#[test]
fn a_route_without_its_gateway_becomes_a_virtual_host_and_clusters() {
    let text = "HTTPRoute shop
parentRefs: [{ name: public }]
hostnames: [shop.test]
rules: [{ backendRefs: [{ name: v1, port: 80, weight: 9 }, { name: v2, port: 80 }] }]";
    let imported = Imported::new(Product::GatewayApi, text, &[("v2", "127.0.0.1:82")]);
    let expected = "\
kind: VirtualHost
name: shop
domains: [shop.test]
routes:
  - to: { v1: 9, v2: 1 }
    upgrades: [websocket]
---
kind: Cluster
name: v1
endpoints: [\"v1.default.svc.cluster.local:80\"]
---
kind: Cluster
name: v2
endpoints: [\"127.0.0.1:82\"]
";
    assert_eq!(imported.blocks(&[]).conversion.yaml, expected);
}

#[test]
fn rules_are_ordered_by_precedence_not_by_position() {
    on_gateway(
        "HTTPRoute",
        "
- backendRefs: [{ name: rest, port: 80 }]
- { matches: [{ queryParams: [{ name: q, value: a }] }], backendRefs: [{ name: query, port: 80 }] }
- { matches: [{ headers: [{ name: H, value: a }] }], backendRefs: [{ name: header, port: 80 }] }
- { matches: [{ method: POST }], backendRefs: [{ name: method, port: 80 }] }
- { matches: [{ path: { value: /a } }], backendRefs: [{ name: short, port: 80 }] }
- { matches: [{ path: { value: /a/b/ } }], backendRefs: [{ name: long, port: 80 }] }
- { matches: [{ path: { type: Exact, value: /a/b } }], backendRefs: [{ name: exact, port: 80 }] }",
    )
    .blocks(&[])
    .routes(
        "
        http://shop.test/a/b => forward to exact
        http://shop.test/a/b/c => forward to long
        POST http://shop.test/a => forward to short
        POST http://shop.test/ab h=a => forward to method
        http://shop.test/?q=a h=a => forward to header
        http://shop.test/?q=a => forward to query
        http://shop.test:8080/ => forward to rest",
    );
}

#[test]
fn hostnames_choose_the_listener_and_then_the_routes() {
    let route = |name: &str, created: &str, section: &str, hosts: &str, path: &str| {
        format!("
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{ name: {name}, creationTimestamp: '{created}-01-01T00:00:00Z' }}
spec:
  parentRefs: [{{ name: public, sectionName: {section} }}]
  hostnames: [{hosts}]
  rules: [{{ matches: [{{ path: {{ value: {path} }} }}], backendRefs: [{{ name: {name}, port: 80 }}] }}]")
    };
    let gateway = "Gateway public
listeners:
- { name: wild, port: 80, protocol: HTTP, hostname: '*.test' }
- { name: admin, port: 80, protocol: HTTP, hostname: admin.test }";
    let routes = [
        route(
            "a-newer",
            "2021",
            "wild",
            "shop.test, shop.example",
            "/cart",
        ),
        route("b-older", "2020", "wild", "shop.test", "/cart"),
        route("deep", "2020", "wild", "", "/cart/deep"),
        route("rest", "2020", "wild", "", "/"),
    ];
    imported(&format!("{gateway}{}", routes.concat()))
        .blocks(&[])
        .routes(
            "
        http://shop.test/cart/deep => forward to b-older
        http://shop.test/ => forward to rest
        http://a.b.test/cart/deep => forward to deep
        http://admin.test/ => respond 404
        http://shop.example/cart => 404",
        );
}

#[test]
fn redirects_and_rewrites_follow_the_apis_rules_for_ports_and_slashes() {
    on_gateway("HTTPRoute", "
- matches: [{ path: { value: /secure } }]
  filters: [{ type: RequestRedirect, requestRedirect: { scheme: https } }]
- matches: [{ path: { value: /moved } }]
  filters: [{ type: RequestRedirect, requestRedirect: { hostname: new.test, statusCode: 301 } }]
- matches: [{ path: { value: /api } }]
  filters: [{ type: URLRewrite, urlRewrite: { path: { type: ReplacePrefixMatch, replacePrefixMatch: /v2/ } } }]
  backendRefs: [{ name: api, port: 80 }]
- {}")
    .blocks(&[])
    .routes("
        http://shop.test/secure => redirect 302 to https://shop.test/secure
        http://shop.test:8080/secure => redirect 302 to https://shop.test:443/secure
        http://shop.test/moved => redirect 301 to http://new.test/moved
        http://shop.test:8080/moved => redirect 301 to http://new.test:8080/moved
        http://shop.test/api/a => as /v2/a for
        http://shop.test/api => as /v2 for
        http://shop.test/ => respond 500");
}

#[test]
fn filters_timeouts_and_retries_are_carried_over() {
    on_gateway("HTTPRoute", "
- filters:
  - { type: RequestHeaderModifier, requestHeaderModifier: { set: [{ name: X-Off, value: 5% }], remove: [a] } }
  - { type: RequestMirror, requestMirror: { backendRef: { name: copy, port: 80 }, fraction: { numerator: 1, denominator: 8 } } }
  - { type: CORS, cors: { allowOrigins: ['https://*.test'], allowHeaders: ['*'] } }
  - { type: ExternalAuth, externalAuth: { protocol: GRPC, backendRef: { name: auth, port: 9000 }, grpc: {} } }
  timeouts: { request: 10s, backendRequest: 2s }
  retry: { attempts: 3, codes: [503], backoff: 100ms }
  backendRefs: [{ name: api, port: 80 }]")
    .blocks(&[])
    .has(&[
        "mirror: [{ to: copy, percent: 12.5, keep_host: true }]",
        "timeout: 10s",
        "times: 3, status_codes: [503], per_try_timeout: 2s, back_off: { base: 100ms }",
        "set: { x-off: 5%% }, remove: [a]",
        "origins: [https://*.test]",
        "ext_authz: { cluster: default/auth, protocol: grpc }",
    ]);
}

#[test]
fn grpc_methods_are_matched_and_their_backends_use_http2() {
    on_gateway("GRPCRoute", "
- { matches: [{ method: { method: Ping } }], backendRefs: [{ name: ping, port: 90 }] }
- { matches: [{ method: { service: shop.Cart } }], backendRefs: [{ name: cart, port: 90 }] }
- { matches: [{ method: { service: shop.Cart, method: Pay } }], backendRefs: [{ name: pay, port: 90 }] }")
    .blocks(&[])
    .has(&["http: h2", "timeout: 0s"])
    .routes("
        POST http://shop.test/shop.Cart/Pay content-type=application/grpc => forward to pay
        POST http://shop.test/shop.Cart/Ping content-type=application/grpc => forward to cart
        POST http://shop.test/a.B/Ping content-type=application/grpc => forward to ping");
}

#[test]
fn what_cannot_be_converted_refuses_its_requests() {
    on_gateway("HTTPRoute", "
- matches: [{ path: { value: /login } }]
  filters: [{ type: ExtensionRef, extensionRef: { group: a.test, kind: Auth, name: a } }]
  backendRefs: [{ name: web, port: 80 }]
- { matches: [{ path: { value: /files } }], backendRefs: [{ group: a.test, kind: Bucket, name: a }] }
- { matches: [{ path: { value: /bank } }], backendRefs: [{ name: db, namespace: bank, port: 80 }] }
- { matches: [{ path: { value: /team } }], backendRefs: [{ name: app, namespace: team, port: 80 }] }
- { matches: [{ path: { valeu: /admin } }], backendRefs: [{ name: admin, port: 80 }] }
- backendRefs: [{ name: web, port: 80 }]
---
ReferenceGrant team/routes
from: [{ group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: default }]
to: [{ group: '', kind: Service }]
---
HTTPRoute private
parentRefs: [{ name: public }]
hostnames: [private.test]
rules: [{ backendRefs: [{ name: web, port: 80 }] }]
---
SecurityPolicy login
targetRefs: [{ kind: HTTPRoute, name: private }]")
    .blocks(&["no such filter", "Bucket.a.test", "ReferenceGrant", "valeu", "refuses all", "SecurityPolicy"])
    .routes("
        http://shop.test/login => respond 503
        http://shop.test/files => respond 500
        http://shop.test/bank => respond 500
        http://shop.test/team => forward to team/app
        http://shop.test/ => forward to web
        http://private.test/ => respond 503");
}

#[test]
fn only_the_namespaces_that_a_listener_allows_attach() {
    let route = |namespace: &str| {
        format!(
            "
---
HTTPRoute {namespace}/web
parentRefs: [{{ name: public, namespace: default }}]
hostnames: [{namespace}.test]
rules: [{{ backendRefs: [{{ name: web, port: 80 }}] }}]"
        )
    };
    let gateway = "Gateway public
listeners:
- { name: own, port: 8080, protocol: HTTP }
- name: shared
  port: 80
  protocol: HTTP
  allowedRoutes: { namespaces: { from: Selector, selector: { matchLabels: { public: 'yes' } } } }
---
{ apiVersion: v1, kind: Namespace, metadata: { name: a, labels: { public: 'yes' } } }
---
{ apiVersion: v1, kind: Namespace, metadata: { name: b } }";
    imported(&format!("{gateway}{}", ["a", "b", "c"].map(route).concat()))
        .blocks(&["the Namespace `c`"])
        .routes(
            "
            http://a.test/ => forward to a/web
            http://a.test:8080/ => 404
            http://b.test/ => 404
            http://c.test/ => 404",
        );
}

#[test]
fn connections_are_forwarded_by_port_and_server_name() {
    imported(
        "Gateway public
listeners:
- { name: tcp, port: 53, protocol: TCP }
- { name: udp, port: 53, protocol: UDP }
- { name: tls, port: 443, protocol: TLS, tls: { mode: Passthrough } }
---
TCPRoute dns
parentRefs: [{ name: public }]
rules: [{ backendRefs: [{ name: zones, port: 53 }] }]
---
UDPRoute dns
parentRefs: [{ name: public }]
rules: [{ backendRefs: [{ name: queries, port: 53 }] }]
---
TLSRoute vault
parentRefs: [{ name: public }]
hostnames: ['*.vault.test']
rules: [{ backendRefs: [{ name: vault, port: 8200 }] }]",
    )
    .blocks(&[])
    .routes(
        "
        tcp://any:53 => goes to zones
        udp://any:53 => goes to queries
        tls://a.vault.test => goes to vault
        tls://other.test => goes to no-backend",
    );
}

#[test]
fn certificates_come_from_the_input_or_else_from_files() {
    let example = include_str!("../../../../../config-examples/secrets.yaml");
    let pem = |label: &str| {
        let start = example.find(&format!("-----BEGIN {label}")).unwrap();
        let end = format!("-----END {label}-----");
        let block = &example[start..example.find(&end).unwrap() + end.len()];
        let lines: Vec<_> = block.lines().map(str::trim).collect();
        base64::engine::general_purpose::STANDARD.encode(lines.join("\n"))
    };
    let (chain, key) = (pem("CERTIFICATE"), pem("PRIVATE KEY"));
    imported(&format!("Gateway public
tls: {{ frontend: {{ default: {{ validation: {{ caCertificateRefs: [{{ kind: ConfigMap, name: clients }}] }} }} }} }}
listeners: [{{ name: https, port: 443, protocol: HTTPS, tls: {{ certificateRefs: [{{ name: shop }}] }} }}]
---
{{ apiVersion: v1, kind: Secret, metadata: {{ name: shop }}, data: {{ tls.crt: {chain}, tls.key: {key} }} }}
---
HTTPRoute shop
parentRefs: [{{ name: public }}]
rules: [{{ backendRefs: [{{ name: api, port: 443 }}] }}]
---
BackendTLSPolicy api
targetRefs: [{{ group: '', kind: Service, name: api }}]
validation: {{ wellKnownCACertificates: System, hostname: api.test }}"))
    .blocks(&[])
    .has(&[
        "kind: Secret, name: shop, certificate_chain:",
        "certificates: [shop], client_certificate: { trusted_ca: /etc/skein/tls/default/clients/ca.crt }",
        "tls: { sni: api.test }",
    ])
    .routes("https://any.test/ => forward to api");
}

#[test]
fn a_route_whose_parent_is_a_service_routes_its_calls() {
    imported("HTTPRoute api
parentRefs: [{ group: '', kind: Service, name: api, port: 80 }]
rules:
- backendRefs: [{ name: api, port: 80 }]
- { matches: [{ headers: [{ name: beta, value: '1' }] }], backendRefs: [{ name: next, port: 80 }] }")
    .blocks(&[])
    .routes("http://api.skein/ => forward to api\nhttp://api.skein/ beta=1 => forward to next");
}

#[test]
fn x_forwarded_proto_may_be_set_to_any_scheme() {
    let setting = |scheme: &str| {
        let rules = format!(
            "
- backendRefs: [{{ name: web, port: 80 }}]
  filters:
  - type: RequestHeaderModifier
    requestHeaderModifier: {{ set: [{{ name: X-Forwarded-Proto, value: {scheme} }}] }}"
        );
        on_gateway("HTTPRoute", &rules)
    };
    setting("http").blocks(&[]);
    setting("https")
        .blocks(&[])
        .has(&["x-forwarded-proto: https"]);
}

#[test]
fn annotations_that_protect_or_rewrite_block() {
    imported(
        "Gateway public
gatewayClassName: any
listeners: [{ name: http, port: 80, protocol: HTTP }]
infrastructure:
  annotations:
    lb.test/scheme: Internal
    lb.test/source-ranges: 192.0.2.0/24
    lb.test/idle-timeout: '60'
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: shop
  annotations:
    konghq.com/plugins: login
    konghq.com/strip-path: 'true'
    docs.test/author: ops
    internal.config.kubernetes.io/index: '1'
spec:
  parentRefs: [{ name: public }]
  rules: [{ backendRefs: [{ name: web, port: 80 }] }]
---
apiVersion: v1
kind: Service
metadata:
  name: web
  annotations:
    proxy.test/ip-allowlist: 192.0.2.1
    lb.test/internal: 'false'
spec: { ports: [{ port: 80 }] }",
    )
    .blocks(&[
        "/scheme",
        "/source-ranges",
        "/plugins",
        "/strip-path",
        "/ip-allowlist",
    ])
    .blocks(&["security", "security", "security", "routing", "security"]);
}

#[test]
fn a_grant_counts_only_for_its_own_api_groups() {
    let ours = "gateway.networking.k8s.io";
    for (from, to, outcome) in [
        (ours, "", "forward to team/app"),
        ("a.test", "", "respond 500"),
        (ours, "a.test", "respond 500"),
    ] {
        on_gateway(
            "HTTPRoute",
            &format!(
                "
- backendRefs: [{{ name: app, namespace: team, port: 80 }}]
---
ReferenceGrant team/routes
from: [{{ group: {from}, kind: HTTPRoute, namespace: default }}]
to: [{{ group: '{to}', kind: Service }}]"
            ),
        )
        .routes(&format!("http://shop.test/ => {outcome}"));
    }
}

#[test]
fn a_typo_in_a_restriction_blocks() {
    imported(
        "Gateway public
tls: { frontend: { default: { validaton: { caCertificateRefs: [{ name: ca }] } } } }
listeners: [{ name: a, port: 80, protocol: HTTP, allowedRoutes: { kind: [{ kind: GRPCRoute }] } }]
---
ReferenceGrant team/routes
to: [{ group: '', kind: Service, nmae: app }]
---
SecurityPolicy login
targetSelectors: [{ kind: HTTPRoute }]",
    )
    .blocks(&["validaton", "allowedRoutes.kind", "nmae", "cannot enforce"]);
}

#[test]
fn only_the_share_of_an_invalid_backend_fails() {
    let rules = " [{ backendRefs: [{ name: a, port: 80, weight: 3 }, { name: b, namespace: x }] }]";
    on_gateway("HTTPRoute", rules)
        .blocks(&["ReferenceGrant"])
        .has(&["to: a", "abort: { status: 500, percent: 25 }"]);
    on_gateway("GRPCRoute", rules)
        .blocks(&["ReferenceGrant"])
        .has(&["grpc_status: 14, percent: 25"]);
    imported(&format!(
        "Gateway public
listeners: [{{ name: a, port: 53, protocol: TCP }}]
---
TCPRoute dns
parentRefs: [{{ name: public }}]
rules:{rules}"
    ))
    .has(&["to: { a: 3, no-backend: 1 }"]);
}

#[test]
fn a_service_is_missing_only_if_the_input_has_its_namespace() {
    let rules =
        " [{ backendRefs: [{ name: a, port: 80 }] }]\n---\nService b\nports: [{ port: 80 }]";
    on_gateway("HTTPRoute", rules)
        .blocks(&[])
        .routes("http://shop.test/ => forward to a");
    let namespace = "{ apiVersion: v1, kind: Namespace, metadata: { name: default } }";
    on_gateway("HTTPRoute", &format!("{rules}\n---\n{namespace}"))
        .blocks(&["no Service `default/a`"])
        .routes("http://shop.test/ => respond 500");
}

#[test]
fn a_backend_without_a_cluster_ip_is_reached_on_the_port_of_its_pods() {
    on_gateway(
        "HTTPRoute",
        "
- backendRefs: [{ name: a, port: 80 }, { name: b, port: 80 }, { name: c, port: 80 }]
---
Service a
{ clusterIP: None, selector: { app: a }, ports: [{ port: 80, targetPort: 3000 }] }
---
Service b
{ clusterIP: None, selector: { app: b }, ports: [{ port: 80, targetPort: web }] }
---
Deployment b
template:
  metadata: { labels: { app: b } }
  spec: { containers: [{ ports: [{ containerPort: 9 }, { name: web, containerPort: 3001 }] }] }
---
Service c
ports: [{ port: 80 }]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: { name: c-1, labels: { kubernetes.io/service-name: c } }
ports: [{ port: 3002 }]
endpoints: [{ addresses: [10.0.0.1], conditions: { ready: false } }, { addresses: [10.0.0.2] }]",
    )
    .blocks(&[])
    .has(&[
        "a.default.svc.cluster.local:3000",
        "b.default.svc.cluster.local:3001",
        "endpoints: [10.0.0.2:3002]",
    ]);
}

#[test]
fn https_listeners_on_one_port_reject_misdirected_requests() {
    imported("Gateway public
listeners:
- { name: a, port: 443, protocol: HTTPS, tls: { certificateRefs: [{ name: a }] } }
- { name: b, port: 443, protocol: HTTPS, hostname: b.test, tls: { certificateRefs: [{ name: a }] } }").blocks(&[]).has(&["sni_domains: ['*', b.test]", "untrusted_forwarded_headers: keep"]);
}
