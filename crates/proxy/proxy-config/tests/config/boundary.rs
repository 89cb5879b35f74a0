//! What a writer who is limited to a namespace may use, and the class of every field that could
//! name something outside it.

use std::collections::BTreeSet;

use proxy_config::{Boundary, json_schema, validate_config};
use serde_json::Value;

use super::*;

const MESH: &str = "[
{kind: Defaults, namespaces: [{name: pay}, {name: blog, ports: [81], hosts: ['*.blog.pay.test'], skip_filters: [compress],
  node_upstreams: ['localhost:3000', 'unix:/run/blog']}]},
{kind: Listener, name: web, bind: ':80', protocol: http,
  filters: [{name: office, authorize: {allow: [{client_ips: [10.0.0.0/8]}]}}, {compress: {}}]},
{kind: Listener, namespace: pay, name: private, bind: ':90', protocol: http},
{kind: VirtualHost, namespace: pay, name: site, domains: ['*.pay.test'], routes: [{to: psp}]},
{kind: Cluster, namespace: pay, name: psp, endpoints: ['10.0.0.9:80']},
{kind: Cluster, namespace: pay, name: open, endpoints: ['10.0.0.9:80'], edge_namespaces: [blog]},
{kind: Service, namespace: pay, name: api},
{kind: Service, namespace: pay, name: open, edge_namespaces: [blog]},
{kind: Plugin, namespace: pay, name: own, sha256: DIGEST, size: 8},
{kind: Segment, name: pci, namespaces: [pay]},
{kind: Plugin, name: common, sha256: DIGEST, size: 8},
{kind: Secret, namespace: blog, name: s, values: {b: b, a: 0123456789abcdef0123456789abcdef}}]";
const NODE_IP: [u8; 4] = [10, 0, 0, 1];

/// The fields that the boundary checks, each with a resource that it must refuse. The resource is
/// a route of a VirtualHost, a filter or an OIDC filter's fields, unless it starts with its kind.
const CHECKED: &str = "
Listener.bind | Listener, bind: ':82', protocol: http
Listener.to | Listener, bind: ':81', protocol: tcp, to: '127.0.0.1:8090'
TlsRouteSpec.to | Listener, bind: ':81', protocol: tls_passthrough, routes: [{match: {server_names: [a.test]}, to: pay/psp}]
ListenerTlsFields.certificates | Listener, bind: ':81', protocol: http, tls: {certificates: [{certificate_chain: /a, private_key: /b}]}
ListenerTlsFields.acme | Listener, bind: ':81', protocol: http, tls: {issuer: auto, acme: {directory: 'https://localhost/'}}
VirtualHost.domains | VirtualHost, domains: [login.pay.test], routes: [{to: pay/open}]
VirtualHost.domains | VirtualHost, domains: ['*'], routes: [{to: pay/open}]
VirtualHost.listeners | VirtualHost, domains: [blog.test], listeners: [pay/private], routes: [{to: pay/open}]
Cluster.endpoints | Cluster, endpoints: ['10.0.0.1:8090']
Cluster.endpoints | Cluster, endpoints: ['[::ffff:127.0.0.1]:8090']
Cluster.endpoints | Cluster, endpoints: [{address: 'unix:/run/other'}]
Cluster.endpoints | Cluster, endpoints: ['169.254.0.1:80']
Cluster.service | Cluster, service: pay/api
HealthCheckSpec.port | Cluster, endpoints: ['localhost:3000'], probe: {tcp: true, port: 6379}
ClusterTlsSpec.certificate | Cluster, endpoints: ['a.test:1'], tls: {certificate: {certificate_chain: /a, private_key: /b}}
Service.instances | Service, instances: [{address: '10.0.0.9:80'}]
Service.instances | Service, ports: [80, {name: b, port: 81, target: 22}], instances: [{address: '127.0.0.1:3000'}]
RouteSpec.to | route to: pay/psp
RouteSpec.to | route to: {service: pay/api}
RouteSpec.to | route to: 'LOCALHOST.:8090'
RouteSpec.skip_filters | route to: pay/open, skip_filters: [office]
RouteSpec.skip_filters | route to: pay/open, skip_filters: [authorize]
RouteSpec.skip_filters | route to: pay/open, skip_filters: [added-later]
RouteSpec.skip_filters | VirtualHost, domains: [blog.test], filters: [{name: office, grpc_web: {}}], routes: [{to: pay/open, skip_filters: [office]}]
MirrorSpec.to | route to: pay/open, mirror: [{to: pay/psp}]
MirrorSpec.service | route to: pay/open, mirror: [{service: pay/api}]
ExtAuthzSpec.cluster | filter ext_authz: {cluster: pay/psp}
ExtAuthzSpec.url | filter ext_authz: {url: 'http://127.0.0.1/'}
WasmSpec.plugin | filter wasm: {plugin: pay/own}
WasmSpec.clusters | filter wasm: {plugin: default/common, clusters: [pay/psp]}
JwksSpec.url | filter jwt: {issuer: a, audiences: [a], jwks: {url: 'https://[::1]/'}}
JwtSpec.issuer | filter jwt: {issuer: 'https://localhost', audiences: [a], jwks: {discover: true}}
JwtProviderSpec.issuer | filter jwt: {providers: [{issuer: 'https://localhost', audiences: [a], jwks: {discover: true}}]}
OidcSpec.issuer | oidc issuer: 'https://localhost'
OidcSpec.discovery_url | oidc issuer: 'https://id.test', discovery_url: 'https://localhost/a'
OidcSpec.endpoints | oidc issuer: 'https://id.test', endpoints: {token: 'https://localhost/a'}";

/// The other fields that hold text or a port, by the reason why they need no check.
const UNCHECKED: &[(&str, &str)] = &[
    (
        "it names something in its own namespace, or gives consent",
        "Metadata.name Metadata.namespace Metadata.labels Metadata.annotations Metadata.owner
        Authorization.service Settings.service EnvFromSpec.secret SecretValueRef.key
        SecretValueRef.secret AuthorizeRuleSpec.name FilterSpec.name RateLimitPlanSpec.name
        RouteSpec.name RouteSpec.subset MirrorSpec.subset SubsetsSpec.default
        SubsetsSpec.keys NamedPortSpec.port Service.ports Cluster.edge_namespaces
        Service.edge_namespaces Cluster.withdrawn_namespaces Service.withdrawn_namespaces",
    ),
    (
        "it selects among the nodes, users, callers or requests of its own resource",
        "Metadata.nodes OverrideSpec.nodes Service.user Service.egress CallRuleSpec.from
        CallRuleSpec.logins CallRuleSpec.namespaces CallRuleSpec.segments
        AuthorizeRuleSpec.client_ips AuthorizeRuleSpec.identities MatchSpec.client_ips
        ClientCertificateSpec.subject_alt_names ClientConnectionsSpec.exempt Listener.sni_domains
        Listener.trusted_proxies ProxyProtocolFields.trusted_sources TlsMatchSpec.server_names
        CorsSpec.origins CredentialSourceSpec.prefix CredentialSourceSpec.query HeaderSpec.contains
        HeaderSpec.exact HeaderSpec.prefix HeaderSpec.suffix QuerySpec.exact QuerySpec.name
        QuerySpec.prefix PartSpec.name HashSpec.query_parameter JwtSpec.audiences
        JwtProviderSpec.audiences OidcSpec.callback_path OidcSpec.keep_claims OidcSpec.logout_path
        RateLimitField.claim RateLimitPlanSpec.users RateLimitSpec.exempt LogSelectionSpec.logs
        Expectation.client_ip Expectation.get Expectation.host Expectation.redirect Expectation.to",
    ),
    (
        "it is sent to a client, or to an upstream that is checked itself",
        "StickySpec.domain
        BasicAuthSpec.realm CookieSpec.domain ErrorPageSpec.html ErrorPageSpec.json RedirectSpec.host
        RedirectSpec.port RespondSpec.body ResponseRewriteSpec.hosts Listener.http3_advertised_port
        OidcSpec.post_logout_url SignInSpec.return_parameter SignInSpec.url ClusterTlsSpec.sni
        ClusterTlsSpec.subject_alt_names ExtAuthzSpec.context_extensions HealthCheckSpec.grpc
        HealthCheckSpec.host ProbeStepSpec.expect ProbeStepSpec.expect_hex ProbeStepSpec.send
        ProbeStepSpec.send_hex OidcSpec.client_id OidcSpec.parameters OidcSpec.scopes
        RegexRewriteSpec.substitution RewriteSpec.host WasmSpec.environment WasmSpec.root_id",
    ),
    (
        "the machine's administrator consents, with --files-root or on `skein run`",
        "FilesSpec.root FilesSpec.extensions FilesSpec.fallback FilesSpec.index CandidateSpec.file
        ErrorFileSpec.path ErrorFileSpec.root Settings.env Settings.files Settings.unchecked
        OverrideSpec.env OverrideSpec.files MaintenanceSpec.path MaintenanceSpec.root",
    ),
    (
        "admission checks it against the author's own permissions",
        "KeysPrefixSpec.prefix",
    ),
    (
        "a file of CA certificates is public, and is never sent",
        "ClientCertificateSpec.trusted_ca ClusterTlsSpec.trusted_ca JwksSpec.trusted_ca
        OidcSpec.trusted_ca",
    ),
];

/// These types cannot name an address, a host, a file or a resource.
const PLAIN_TYPES: &str = "Time Size HeaderName HeaderText HeaderTemplate Pattern SearchPattern
    PathText PathTemplate TemplateText HealthCheckPath CheckTarget GrpcName GrpcCode Method
    StatusRange FlagCode UpgradeName AlpnName CookieName MediaRange Timestamp PortName PortRef
    KeyHash PasswordHash Users KeySet PublicKeyPem CertificatePem PrivateKey SecretValue Fingerprint
    ModuleDigest FileSchema";

/// Only `default` can have these, or only root.
const ADMINISTRATORS_KINDS: [&str; 4] = ["Defaults", "Segment", "RolloutPolicy", "KeyPolicy"];

fn mesh() -> ConfigSet {
    set(&MESH.replace("DIGEST", &"a".repeat(64)))
}

fn document(short: &str) -> String {
    let (form, fields) = short.split_once(' ').unwrap();
    match form {
        "route" => document(&format!(
            "VirtualHost, domains: [blog.test], routes: [{{{fields}}}]"
        )),
        "filter" => document(&format!("route to: pay/open, filters: [{{{fields}}}]")),
        "oidc" => document(&format!(
            "filter oidc: {{{fields}, client_id: a, client_secret: {{secret: s, key: b}}, \
             cookie_secret: {{secret: s, key: a}}}}"
        )),
        _ => format!("{{namespace: blog, name: x, kind: {short}}}"),
    }
}

/// The errors of the last document of `text`, if its limited writer applies all to `before`.
fn errors(before: &ConfigSet, text: &str) -> Vec<String> {
    let after = validate_config(&with(before, text)).unwrap();
    let resource = parse_documents("in.yaml", text).unwrap().pop().unwrap();
    let previous = before.resource(&resource.id()).map(|it| &**it);
    texts(&Boundary::new(&after, [NODE_IP.into()].into()).errors(&resource, previous))
}

fn checked() -> impl Iterator<Item = (&'static str, &'static str)> {
    CHECKED.lines().filter_map(|it| it.split_once(" | "))
}

#[test]
fn each_use_without_consent_is_refused_except_in_the_default_namespace() {
    for (field, short) in checked() {
        let text = document(short);
        assert_eq!(errors(&mesh(), &text).len(), 1, "{field}: {text}");
    }
    let text = "{kind: VirtualHost, name: x, domains: [a.pay.test], routes: [{to: pay/psp}]}";
    assert_eq!(errors(&mesh(), text), [""; 0]);
}

#[test]
fn what_is_its_own_shared_or_granted_is_accepted() {
    for short in [
        "Listener, bind: ':81', protocol: tcp, to: '127.0.0.1:3000'",
        "VirtualHost, domains: [a.blog.pay.test, pay.test], listeners: [default/web], routes: [{to: {service: pay/open}}]",
        "Cluster, endpoints: ['[::1]:3000', 'unix:/run/blog', 'api.test:443', '10.0.0.9:80']",
        "Cluster, service: feed",
        "route to: pay/open, skip_filters: [compress]",
        "VirtualHost, domains: [blog.test], filters: [{grpc_web: {}}], routes: [{to: pay/open, skip_filters: [grpc_web]}]",
        "Authorization, allow: [{segments: [pci]}]",
        "Service, instances: [{address: '127.0.0.1:3000'}]",
        "filter wasm: {plugin: default/common, clusters: [pay/open]}",
        "oidc issuer: 'https://id.test'",
    ] {
        assert_eq!(errors(&mesh(), &document(short)), [""; 0], "{short}");
    }
}

#[test]
fn a_namespace_connects_to_no_address_until_the_nodes_check_it() {
    let unlisted = |short| errors(&mesh(), &document(short).replace("blog,", "wiki,"));
    for short in ["Cluster, endpoints: ['a.test:1']", "Cluster, service: a"] {
        assert!(unlisted(short)[0].contains("`{ name: wiki }`"), "{short}");
    }
    assert_eq!(unlisted("route respond: {status: 200}"), [""; 0]);
}

#[test]
fn the_domains_of_others_do_not_lock_a_host() {
    let own = "{kind: VirtualHost, namespace: pay, name: NAME, domains: ['*.pay.test'], listeners: [private], routes: [{to: psp}]}";
    let catch_all = "{kind: VirtualHost, name: rest, domains: ['*'], routes: [{to: pay/psp}]}";
    assert_eq!(
        errors(&with(&mesh(), catch_all), &own.replace("NAME", "site")),
        [""; 0]
    );

    let granted = document("VirtualHost, domains: [a.blog.pay.test], routes: [{to: pay/open}]");
    let mut before = with(&mesh(), &granted);
    before.remove(&ResourceId::from_key("/skein/config/pay/VirtualHost/site").unwrap());
    assert_eq!(errors(&before, &own.replace("NAME", "new")), [""; 0]);
    let taking = own
        .replace("NAME", "new")
        .replace("*.pay.test", "a.blog.pay.test:90");
    assert_eq!(errors(&before, &taking).len(), 1);
}

#[test]
fn a_pattern_gives_no_right_to_the_parts_that_others_serve() {
    let host = |domains| {
        document(&format!(
            "VirtualHost, domains: [{domains}], routes: [{{to: pay/open}}]"
        ))
    };
    let before = with(&mesh(), &host("'*.test'"));
    assert_eq!(errors(&before, &host("'*.test', login.pay.test")).len(), 1);
}

#[test]
fn a_route_keeps_skipping_a_filter_but_the_exception_cannot_grow() {
    let host = document("route match: {path: /a}, to: pay/open, skip_filters: [office]");
    let before = with(&mesh(), &host);
    let changed = host.replace("to: pay/open", "respond: {status: 200}");
    assert_eq!(errors(&before, &changed), [""; 0]);
    for (old, new) in [
        ("path:", "path_prefix:"),
        ("blog.test", "blog.test, b.test"),
    ] {
        assert_eq!(errors(&before, &host.replace(old, new)).len(), 1, "{new}");
    }
}

#[test]
fn a_route_cannot_move_to_a_listener_whose_filter_it_would_skip() {
    let listener = "{kind: Listener, name: edge, nodes: [edge], bind: ':70', protocol: http, \
                    filters: [{name: vpn, authorize: {allow: [{client_ips: [10.0.0.0/8]}]}}]}";
    let host = document(
        "VirtualHost, nodes: [other], domains: [blog.test], filters: [{name: vpn, grpc_web: {}}], \
         routes: [{to: pay/open, skip_filters: [vpn]}]",
    );
    let before = with(&mesh(), listener);
    assert_eq!(errors(&before, &host), [""; 0]);
    let moved = errors(&with(&before, &host), &host.replace("[other]", "[edge]"));
    assert!(moved[0].contains("skips a filter of Listener/edge"));
}

#[test]
fn a_withdrawal_fails_only_the_uses_of_that_namespace() {
    let cluster = "{kind: Cluster, namespace: pay, name: open, endpoints: ['10.0.0.9:80']}";
    let service = "{kind: Service, namespace: pay, name: open}";
    for (private, to, kind) in [
        (cluster, "pay/open", "Cluster"),
        (service, "{service: pay/open}", "Service"),
    ] {
        let host = document(&format!(
            "VirtualHost, domains: [blog.test], expect: [{{get: /, to: pay/open}}], \
             routes: [{{match: {{path: /own}}, to: 'a.test:1'}}, {{to: {to}}}]"
        ));
        let other =
            format!("{{kind: VirtualHost, name: x, domains: [x.test], routes: [{{to: {to}}}]}}");
        let validate = |set: &ConfigSet| validate_config(set).unwrap();
        let unused = validate(&with(&mesh(), private));
        assert_eq!(unused.withdrawals_since(&validate(&mesh())), []);

        let shared = with(&mesh(), &format!("[{host}, {other}]"));
        let mut withdrawn = with(&shared, private);
        let recorded = validate(&withdrawn).withdrawals_since(&validate(&shared));
        withdrawn.insert(recorded[0].clone());
        let stored = shared.resource(&recorded[0].id()).unwrap();
        let relabelled = recorded[0].clone().with_owner("git".parse().ok());
        assert!(recorded[0].only_withdraws_from(stored));
        assert!(
            !relabelled.only_withdraws_from(stored) && !stored.only_withdraws_from(&recorded[0])
        );
        let (old, new) = (validate(&shared), validate(&withdrawn));
        assert_eq!(new.withdrawals_since(&old), []);
        assert_eq!(new.withdrawal_warnings_since(&old).len(), 1);
        assert_eq!(new.foreign_edge_routes_since(&old), []);

        let first = compiled(&shared);
        let next = |set, previous| {
            compile(
                set,
                &node("n1", &[]),
                Some(previous),
                model::ConfigRevision(2),
            )
        };
        let second = next(&withdrawn, &first);
        let name = format!("blog/withdrawn:{kind}:pay:open");
        assert_eq!(routed(&second, "blog.test", "/"), Some(name.clone()));
        for (host, path) in [("blog.test", "/own"), ("x.test", "/")] {
            assert_eq!(routed(&second, host, path), routed(&first, host, path));
        }
        let third = next(&shared, &second);
        let has_cluster = |it: &Compiled| it.config.clusters.values().any(|it| *it.key == *name);
        assert!(has_cluster(&second) && !has_cluster(&third));
        assert_eq!(
            routed(&third, "blog.test", "/"),
            routed(&first, "blog.test", "/")
        );
    }
}

#[test]
fn a_teams_listener_serves_no_host_of_another_namespace_that_does_not_name_it() {
    let listed = with(&mesh(), &document("route to: pay/open"));
    let unlisted = with(
        &listed,
        "{kind: Defaults, namespaces: [{name: pay, restricted: false}]}",
    );
    let [old, new] = [&unlisted, &listed].map(|it| validate_config(it).unwrap());
    assert_eq!(new.detachment_warnings_since(&old).len(), 1);
    assert_eq!(new.detachment_warnings_since(&new), []);
    let mut previous = None;
    for (config, is_served) in [(&unlisted, true), (&listed, false), (&unlisted, true)] {
        let next = compile(
            config,
            &node("n1", &[]),
            previous.as_ref(),
            model::ConfigRevision(1),
        );
        let serves = |listener: &str, host: &str| {
            let mut all = next.config.listeners.values();
            let router = all.find(|it| &*it.name.name == listener).unwrap().router();
            let request = proxy_config::RequestView {
                host,
                path: "/",
                query: "",
                method: "GET",
                headers: &proxy_config::TextHeaders::default(),
                client: None,
            };
            router.unwrap().route(&[], &request).is_some()
        };
        assert_eq!(serves("private", "blog.test"), is_served);
        assert!(serves("private", "a.pay.test") && serves("web", "blog.test"));
        let [listener, host] = ["pay/Listener/private", "blog/VirtualHost/x"].map(|key| {
            let id = ResourceId::from_key(&format!("/skein/config/{key}")).unwrap();
            config.resource(&id).unwrap()
        });
        assert_eq!(config.may_serve(listener, host), is_served);
        previous = Some(next);
    }
}

/// Collects the fields that hold text or a port. It does not enter those in `known`.
struct Walk<'a> {
    root: &'a Value,
    known: &'a BTreeSet<String>,
    visited: BTreeSet<(&'a str, String)>,
    found: BTreeSet<String>,
}

impl<'a> Walk<'a> {
    /// `field` is `Type.field`, or empty at the top of a kind.
    fn visit(&mut self, schema: &'a Value, type_name: &str, field: &str) {
        let has_type = |name: &str| {
            let mut types = schema["type"].as_array().into_iter().flatten();
            schema["type"] == name || types.any(|it| it == name)
        };
        let is_keyword = schema.get("const").is_some() || schema.get("enum").is_some();
        if (has_type("string") && !is_keyword) || (has_type("integer") && field.contains("port")) {
            self.found.insert(field.to_owned());
        }
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            let is_common = field.is_empty() && self.known.contains(&format!("Metadata.{name}"));
            let owner = if is_common { "Metadata" } else { type_name };
            let field = format!("{owner}.{name}");
            match checked().any(|it| it.0 == field) {
                true => drop(self.found.insert(field)),
                false => self.visit(inner, type_name, &field),
            }
        }
        if let Some(name) = schema["$ref"].as_str().and_then(|it| it.rsplit('/').next())
            && !PLAIN_TYPES.split_whitespace().any(|it| it == name)
            && self.visited.insert((name, field.to_owned()))
        {
            self.visit(&self.root["$defs"][name], name, field);
        }
        let forms = ["anyOf", "oneOf"].map(|key| schema[key].as_array());
        let elements = ["items", "additionalProperties"].map(|key| schema.get(key));
        let forms = forms.into_iter().flatten().flatten();
        for inner in forms.chain(elements.into_iter().flatten()) {
            self.visit(inner, type_name, field);
        }
    }
}

#[test]
fn every_field_that_could_name_something_outside_is_classified() {
    let unchecked = UNCHECKED.iter().flat_map(|it| it.1.split_whitespace());
    let known = unchecked.chain(checked().map(|it| it.0));
    let (root, known) = (json_schema(), BTreeSet::from_iter(known.map(str::to_owned)));
    let mut walk = Walk {
        root: &root,
        known: &known,
        visited: BTreeSet::new(),
        found: BTreeSet::new(),
    };
    for kind in root["oneOf"].as_array().unwrap() {
        let name = kind["title"].as_str().unwrap();
        if !ADMINISTRATORS_KINDS.contains(&name) {
            walk.visit(kind, name, "");
        }
    }
    let new = Vec::from_iter(walk.found.difference(&known));
    assert!(
        new.is_empty(),
        "check {new:?} in `Boundary` and add them to CHECKED, or give a reason in UNCHECKED"
    );
    let gone = Vec::from_iter(known.difference(&walk.found));
    assert!(gone.is_empty(), "remove {gone:?}");
}
