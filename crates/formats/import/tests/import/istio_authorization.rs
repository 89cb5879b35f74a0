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
    .blocks(&["taken to be the Service `api`"])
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
        .blocks(&["security: spec: a mesh-wide"])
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
    .blocks(&["applied on a guess"])
    .has(&[
        "authorize: deny: unless: { client_ips: [192.0.2.0/24, 198.51.100.7] }",
        "path_regex: /admin.*",
    ]);
}

const GATEWAY: &str = "Gateway front/web
selector: { istio: public }
servers: [{ port: { number: 80, protocol: HTTP }, hosts: ['*'] }]";
const GATEWAY_PODS: &str = "Deployment proxies/public
template: { metadata: { labels: { istio: public, app: istio-public, tier: dmz } } }";

/// A policy that denies `/private`, for the pods with `labels`.
fn deny_private(namespace: &str, labels: &str) -> String {
    format!(
        "AuthorizationPolicy {namespace}/private
selector: {{ matchLabels: {{ {labels} }} }}
action: DENY
rules: [{{ to: [{{ operation: {{ paths: [/private] }} }}] }}]"
    )
}

fn together(documents: &[&str]) -> Imported {
    imported(&documents.join("\n---\n"))
}

fn has_filter(imported: &Imported) -> bool {
    imported.conversion.yaml.contains("authorize:")
}

#[test]
fn the_pods_of_a_gateway_decide_which_policies_apply_to_it() {
    for (namespace, labels, applies) in [
        ("proxies", "app: istio-public", true),
        ("proxies", "tier: dmz", true),
        ("proxies", "", true),
        ("proxies", "app: metrics", false),
        ("front", "", false),
        ("sms-gateway", "", false),
    ] {
        let imported = together(&[GATEWAY, GATEWAY_PODS, &deny_private(namespace, labels)]);
        let is_filtered = has_filter(imported.blocks(&[]));
        assert_eq!(is_filtered, applies, "{namespace} {labels}");
    }
    let elsewhere = together(&[
        GATEWAY,
        GATEWAY_PODS,
        &deny_private("front", "istio: public"),
    ]);
    assert!(!has_filter(elsewhere.blocks(&["protects nothing"])));
}

#[test]
fn without_the_pods_of_a_gateway_every_doubt_is_a_security_finding() {
    for (namespace, labels, is_applied) in [
        ("front", "app: istio-public", true),
        ("front", "", true),
        ("proxies", "istio: public", true),
        ("front", "app: proxy", false),
        ("sms-gateway", "", false),
    ] {
        let imported = together(&[GATEWAY, &deny_private(namespace, labels)]);
        let outcome = if is_applied {
            "on a guess"
        } else {
            "not applied"
        };
        imported.blocks(&[outcome]).blocks(&["security"]);
        assert_eq!(has_filter(&imported), is_applied, "{namespace} {labels}");
    }
    let certain = together(&[GATEWAY, &deny_private("istio-system", "istio: public")]);
    assert!(has_filter(certain.blocks(&[])));
    let service = "Service front/api\nselector: { app: api }";
    let unrelated = together(&[GATEWAY, service, &deny_private("front", "app: api")]);
    assert!(!has_filter(unrelated.blocks(&[])));
    let routes = "VirtualService front/shop
hosts: [shop.test]
gateways: [web]
http: [{ directResponse: { status: 200 } }]";
    together(&[routes, &deny_private("front", "")]).blocks(&["not applied"]);
}

#[test]
fn a_guess_does_not_widen_the_allowlist_of_a_gateway() {
    let office = "AuthorizationPolicy istio-system/office
selector: { matchLabels: { istio: public } }
rules: [{ from: [{ source: { ipBlocks: [192.0.2.0/24] } }] }]";
    let listener = |imported: &Imported| {
        let mut documents = imported.conversion.yaml.split("---\n");
        documents
            .find(|it| it.contains("kind: Listener"))
            .unwrap()
            .to_owned()
    };
    let expected = listener(together(&[GATEWAY, office]).has(&["client_ips"]));
    for (namespace, outcome) in [("front", "on a guess"), ("sms-gateway", "not applied")] {
        let open = format!("AuthorizationPolicy {namespace}/open\nrules: [{{}}]");
        let imported = together(&[GATEWAY, office, &open]);
        assert_eq!(listener(imported.blocks(&[outcome])), expected);
    }
}

#[test]
fn a_policy_for_a_gateway_also_covers_the_services_that_it_selects() {
    let service = "Service proxies/login\nselector: { tier: dmz, app: login }";
    let imported = together(&[
        GATEWAY,
        GATEWAY_PODS,
        service,
        &deny_private("proxies", "tier: dmz"),
    ]);
    imported
        .blocks(&[])
        .decides("deny a proxies/login GET /private\nallow a proxies/login GET /");
    assert!(has_filter(&imported));
}

#[test]
fn a_service_that_is_assumed_beside_others_is_a_security_finding() {
    let policy = deny_private("default", "app: billing");
    imported(&policy).blocks(&[]);
    for other in [
        "Service billing-v2\nselector: { role: billing }",
        "DestinationRule billing\nhost: billing-v2",
    ] {
        together(&[other, &policy]).blocks(&["security: spec: the selected pods are taken"]);
    }
    together(&["DestinationRule billing\nhost: billing", &policy]).blocks(&[]);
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
    let report = crate::support::findings(&imported(text).blocks(&[]).conversion);
    assert!(report.concat().contains("--isolate"), "{report:?}");
    Imported::new(Product::Istio, text, &[("api", "127.0.0.1:80")])
        .blocks(&["no mutual TLS", "no Authorization applies"]);
}

#[test]
fn repeating_a_header_does_not_avoid_a_gateways_denial() {
    let cases = [
        ("DENY", "values", true),
        ("ALLOW", "notValues", true),
        ("ALLOW", "values", false),
        ("DENY", "notValues", false),
    ];
    for (action, values, matches_any_value) in cases {
        let input = format!(
            "apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {{ name: edge }}
spec:
  selector: {{ istio: ingressgateway }}
  servers: [{{ port: {{ number: 80, name: http, protocol: HTTP }}, hosts: ['*'] }}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{ name: roles, namespace: istio-system }}
spec:
  selector: {{ matchLabels: {{ istio: ingressgateway }} }}
  action: {action}
  rules: [{{ when: [{{ key: 'request.headers[x-role]', {values}: [guest] }}] }}]"
        );
        let yaml = crate::support::converted(Product::Istio, &input).yaml;
        let expected = match matches_any_value {
            true => "regex: \"(?:.*, )?guest(?:, .*)?\"",
            false => "exact: guest",
        };
        assert!(yaml.contains(expected), "{action} {values}: {yaml}");
    }
}

#[test]
fn rules_on_the_ports_of_pods_become_rules_on_those_of_the_service() {
    let service = "Service api
selector: { app: api }
ports: [{ name: http, port: 80, targetPort: 8080 }, { port: 8080, targetPort: 7000 }]";
    let policy = "AuthorizationPolicy api
selector: { matchLabels: { app: api } }
rules:
- { from: [{ source: { namespaces: [web] } }], to: [{ operation: { ports: ['8080'], methods: [GET] } }] }
- { from: [{ source: { namespaces: [ops] } }], to: [{ operation: { notPorts: ['8080'] } }] }
- to: [{ operation: { ports: ['15020'] } }]";
    together(&[service, policy])
        .blocks(&[])
        .has(&["port: 8080, target: 7000, protocol: tcp"])
        .decides(
            "
            allow web/a api:80 GET /
            deny web/a api:8080 GET /
            deny ops/a api:80 GET /
            allow ops/a api:8080 GET /
            deny other api:80 GET /",
        );
    imported(policy).blocks(&["allows nothing"; 3]);
}
