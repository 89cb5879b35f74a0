//! Istio's AuthorizationPolicies and PeerAuthentications.

use import::Product;

use crate::kubernetes::Imported;

fn imported(text: &str) -> Imported {
    Imported::new(Product::Istio, text, &[])
}

#[test]
fn selectors_and_service_accounts_are_resolved_through_the_workloads() {
    imported(
        "Service orders
selector: { role: backend }
---
Service web
selector: { role: frontend }
---
Deployment storefront
template: { metadata: { labels: { role: frontend } }, spec: { serviceAccountName: shop-web } }
---
AuthorizationPolicy orders
selector: { matchLabels: { role: backend } }
rules:
- from: [{ source: { principals: [cluster.local/ns/default/sa/shop-web] } }]
  to: [{ operation: { methods: [GET], paths: [/v1, /v1/*, /health] } }]
- from:
  - source: { namespaces: [ops] }
  - source: { principals: [cluster.local/ns/istio-system/sa/istio-ingressgateway-service-account] }
  to: [{ operation: { methods: [POST] } }]",
    )
    .blocks(&[])
    .decides(
        "
        allow web orders GET /v1/a
        allow web orders GET /health
        deny web orders GET /v1x
        deny web orders POST /v1
        deny shop-web orders GET /v1
        allow ops/cron orders POST /
        allow edge orders POST /
        deny edge orders GET /v1
        allow orders web GET /",
    );
}

#[test]
fn a_deny_policy_allows_the_rest_only_where_no_allow_policy_applies() {
    let deny = "AuthorizationPolicy no-delete
action: DENY
rules: [{ to: [{ operation: { methods: [DELETE] } }] }]";
    imported(deny)
        .blocks(&[])
        .decides("allow a b GET /\ndeny a b DELETE /");
    imported(&format!(
        "{deny}
---
Service web
---
AuthorizationPolicy api
selector: {{ matchLabels: {{ app: api }} }}
rules: [{{ from: [{{ source: {{ serviceAccounts: [web] }} }}] }}]"
    ))
    .blocks(&[])
    .decides(
        "
        allow web api GET /
        deny web api DELETE /
        deny other api GET /
        allow other web GET /
        deny other web DELETE /",
    );
}

#[test]
fn a_lost_condition_allows_less_and_denies_more() {
    imported(
        "AuthorizationPolicy allow
rules:
- from: [{ source: { requestPrincipals: ['*'] } }]
- from: [{ source: { principles: [cluster.local/ns/a/sa/b] } }]
- from: [{ source: { namespaces: [ops, team-*] } }]
- from: [{ source: { namespaces: [a], principals: [cluster.local/ns/b/sa/web] } }]
---
AuthorizationPolicy deny
action: DENY
rules:
- to: [{ operation: { methods: [PUT] } }]
  when: [{ key: 'request.headers[x-role]', notValues: [admin] }]
- from: [{ source: { notPrincipals: ['*'] } }]",
    )
    .blocks(&[
        "requestPrincipals",
        "principles",
        "`team-*`",
        "security: when[0].notValues",
    ])
    .decides(
        "
        allow ops/a api GET /
        deny ops/a api PUT /
        deny team-a/a api GET /
        deny a/b api GET /
        deny b/web api GET /",
    );
}

#[test]
fn a_policy_for_part_of_a_service_or_for_a_provider_fails_closed() {
    imported(
        "AuthorizationPolicy canary
selector: { matchLabels: { app: api, version: v2 } }
rules: [{}]
---
AuthorizationPolicy login
selector: { matchLabels: { app: web } }
action: CUSTOM
provider: { name: oauth }
rules: [{ to: [{ operation: { paths: [/admin/*] } }] }]",
    )
    .blocks(&["does not pick whole Services", "the provider is not asked"])
    .decides("deny a api GET /\ndeny a web GET /admin/users\nallow a web GET /");
}

#[test]
fn a_policy_of_the_root_namespace_covers_every_namespace() {
    imported("AuthorizationPolicy istio-system/nothing\n---\nService a/web\n---\nService b/web")
        .blocks(&[])
        .decides("deny a/web b/web GET /\ndeny b/web a/web GET /");
    imported("AuthorizationPolicy istio-system/nothing").blocks(&["mesh-wide"]);
}

#[test]
fn a_policy_for_a_gateway_becomes_a_filter() {
    let policy = "AuthorizationPolicy istio-system/office
selector: { matchLabels: { app: istio-ingressgateway } }
action: DENY
rules:
- from: [{ source: { notIpBlocks: [192.0.2.0/24, 198.51.100.7] } }]
  to: [{ operation: { hosts: ['*.test'], paths: [/admin*] } }]";
    imported(policy).blocks(&["protects nothing"]);
    imported(&format!(
        "{policy}
---
Gateway web
selector: {{ istio: ingressgateway }}
servers: [{{ port: {{ number: 80, protocol: HTTP }}, hosts: ['*'] }}]"
    ))
    .blocks(&[])
    .has(&[
        "authorize: deny: unless: { client_ips: [192.0.2.0/24, 198.51.100.7] }",
        "path_regex: /admin.*",
    ]);
}

#[test]
fn protection_that_a_cluster_lacks_is_reported() {
    let text = "PeerAuthentication strict
mtls: { mode: STRICT }
portLevelMtls: { 9090: { mode: DISABLE } }
---
AuthorizationPolicy nothing
---
VirtualService api
hosts: [api]
http: [{ route: [{ destination: { host: api } }] }]";
    imported(text).blocks(&[]);
    Imported::new(Product::Istio, text, &[("api", "127.0.0.1:80")])
        .blocks(&["no mutual TLS", "no Authorization applies"]);
}
