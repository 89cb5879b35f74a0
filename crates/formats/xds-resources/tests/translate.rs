//! The resources that clients get, read back with the message types of `envoy-types`.
//!
//! `tests/system/run export-beside-envoy` checks how a real Envoy behaves with them.

#![cfg(test)]

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use envoy_types::pb::envoy::config::listener::v3::Listener;
use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use envoy_types::pb::envoy::config::route::v3::route::Action;
use envoy_types::pb::envoy::config::route::v3::route_action::ClusterSpecifier;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::Secret;
use model::ConfigRevision;
use proptest::prelude::*;
use prost::Message;
use proxy_config::compiled::{CertificateId, CompiledConfig, ResourceName, TargetNode};
use proxy_config::{Compiled, ConfigSet, Kind, PrivateKey, compile, parse_documents};
use xds_resources::{
    Credentials, Flavor, Health, KeyPair, Resource, ResourceType, Translation, Translator,
    endpoints, export, grpc_listener,
};

const EDGE: &str = "{ kind: Listener, name: edge, bind: ':80', protocol: http }";
const WEB: &str = "{ kind: Cluster, name: web, endpoints: ['127.0.0.1:1'] }";
const SHA1_USER: &str = "basic_auth: { users: { ann: '{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=' } }";

/// Issues every managed certificate, with this text as its key.
struct Keys(&'static str);

impl Credentials for Keys {
    fn private_key(&self, _: &ResourceName, key: &PrivateKey) -> Option<String> {
        key.pem().map(ToString::to_string)
    }

    fn managed_certificate(&self, id: &CertificateId) -> Option<KeyPair> {
        Some(KeyPair {
            certificate_chain: id.host.to_string(),
            private_key: self.0.to_owned(),
        })
    }
}

fn resources(documents: &[&str]) -> Vec<proxy_config::Resource> {
    parse_documents("test", &documents.join("\n---\n")).unwrap()
}

fn compile_set(set: &ConfigSet, previous: Option<&Compiled>) -> Compiled {
    let target = TargetNode {
        node: "envoy".parse().unwrap(),
        labels: Default::default(),
        proxy_ip: [127, 0, 0, 1].into(),
    };
    let compiled = compile(set, &target, previous, ConfigRevision(1));
    assert_eq!(compiled.rejected, []);
    compiled
}

fn config(documents: &[&str]) -> Arc<CompiledConfig> {
    compile_set(&resources(documents).into_iter().collect(), None).config
}

fn translate(flavor: Flavor, documents: &[&str]) -> Translation {
    Translator::new(flavor).translate(&config(documents), None)
}

fn host(name: &str, fields: &str) -> String {
    format!("{{ kind: VirtualHost, name: {name}, domains: [{name}.test], {fields} }}")
}

fn example(name: &str) -> String {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../config-examples");
    std::fs::read_to_string(directory.join(name)).unwrap()
}

fn all(translation: &Translation) -> Vec<&Arc<Resource>> {
    let types = ResourceType::ALL.into_iter();
    let resources = types.flat_map(|kind| translation.resources.of_type(kind));
    resources.collect()
}

fn routes(translation: &Translation) -> &Arc<Resource> {
    let mut all = translation.resources.of_type(ResourceType::Route);
    all.next().unwrap()
}

/// Whether each route of the first virtual host forwards.
fn forwarding(translation: &Translation) -> Vec<bool> {
    let config = RouteConfiguration::decode(routes(translation).bytes.clone()).unwrap();
    let routes = config.virtual_hosts[0].routes.iter();
    let refusing = Some(ClusterSpecifier::Cluster("skein-refused".into()));
    let actions = routes.map(|route| matches!(&route.action, Some(Action::Route(it)) if it.cluster_specifier != refusing));
    actions.collect()
}

fn refused(translation: &Translation) -> Vec<String> {
    let refusing = translation.unsupported.iter().filter(|it| it.refuses);
    let places = refusing.map(|it| format!("{} {}", it.resource, it.path));
    places.collect()
}

fn decoded_name(resource: &Resource) -> String {
    let bytes = resource.bytes.clone();
    match resource.kind {
        ResourceType::Cluster => Cluster::decode(bytes).unwrap().name,
        ResourceType::Endpoints => ClusterLoadAssignment::decode(bytes).unwrap().cluster_name,
        ResourceType::Secret => Secret::decode(bytes).unwrap().name,
        ResourceType::Listener => Listener::decode(bytes).unwrap().name,
        ResourceType::Route => RouteConfiguration::decode(bytes).unwrap().name,
    }
}

#[test]
fn every_example_encodes_deterministically_with_complete_references() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../config-examples");
    let directories = ["", "filters", "https", "telemetry"].map(|name| root.join(name));
    let files = directories.iter().flat_map(|it| it.read_dir().unwrap());
    let files = files.map(|entry| entry.unwrap().path());
    let files: Vec<_> = files
        .filter(|it| it.extension() == Some("yaml".as_ref()))
        .collect();
    assert!(files.len() > 20);
    for file in files {
        let mut text = std::fs::read_to_string(&file).unwrap();
        if !text.contains("kind: Listener") {
            text = format!("{text}\n---\n{EDGE}");
        }
        let config = config(&[&text]);
        for flavor in [Flavor::Envoy, Flavor::Grpc] {
            let translate = || Translator::new(flavor).translate(&config, Some(&Keys("key")));
            let translation = translate();
            assert_eq!(all(&translation), all(&translate()), "{file:?}");
            for finding in &translation.unsupported {
                assert!(!finding.consequence.contains("cannot encode"), "{finding}");
            }
            for resource in all(&translation) {
                assert_eq!(decoded_name(resource), *resource.name);
                for it in &resource.references {
                    let exists = translation.resources.get(it.kind, &it.name).is_some();
                    assert!(
                        exists || it.kind == ResourceType::Endpoints,
                        "{file:?} {it:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn references_include_mirrors_and_the_clusters_of_filters() {
    let shop = host(
        "shop",
        "filters: [{ ext_authz: { cluster: authz } }], routes: [{ to: web, mirror: [{ to: copy }] }]",
    );
    let (authz, copy) = (WEB.replace("web", "authz"), WEB.replace("web", "copy"));
    let translation = translate(Flavor::Envoy, &[EDGE, WEB, &authz, &copy, &shop]);
    let names = |it: &Resource| Vec::from_iter(it.references.iter().map(|it| it.name.to_string()));
    let routes = routes(&translation);
    assert_eq!(names(routes), ["default/copy", "default/web"]);
    let listener = translation
        .resources
        .get(ResourceType::Listener, "default/edge");
    assert_eq!(names(listener.unwrap()), ["default/authz", &*routes.name]);
}

#[test]
fn a_missing_protection_refuses_only_the_routes_that_need_it() {
    let key = format!("api_key: {{ keys: {{ ci: 'sha256:{}' }} }}", "a".repeat(64));
    let filters = [
        &*key,
        SHA1_USER,
        "rate_limit: { requests: 1, per: 1s, scope: mesh }",
        "rate_limit: { requests: 1, per: 1s, concurrent: 1 }",
        "rate_limit: { requests: 1, per: 1s, by: user }",
        "rate_limit: { requests: 9, per: 1s, plans: [{ name: a, users: [a], requests: 1 }] }",
        "authorize: { deny: [{ query: [{ name: debug, present: true }] }] }",
        "authorize: { deny: [{ path_regex: '/[a-z&&[^x]]' }] }",
        "ext_authz: { cluster: web, service_headers: { x-key: secret } }",
        "ext_authz: { url: 'http://127.0.0.1:1' }",
    ];
    for filter in filters {
        let fields = format!(
            "filters: [{{ name: guard, {filter} }}], \
             routes: [{{ match: {{ path: /open }}, skip_filters: [guard], to: web }}, {{ to: web }}]"
        );
        let documents = [EDGE, WEB, &host("shop", &fields)];
        let envoy = translate(Flavor::Envoy, &documents);
        assert_eq!(forwarding(&envoy), [true, false], "{filter}");
        assert!(refused(&envoy)[0].starts_with("VirtualHost/shop filters[guard]"));
        let grpc = translate(Flavor::Grpc, &documents);
        assert_eq!(forwarding(&grpc), [true, false], "{filter}");
        assert_eq!(refused(&grpc), ["VirtualHost/shop filters[guard]"]);
    }
}

#[test]
fn conditions_and_limits_on_the_client_address_fail_closed() {
    let shop = host(
        "shop",
        "routes: [{ match: { path: /a, client_ips: [10.0.0.0/8] }, to: web }, to: web]",
    );
    for flavor in [Flavor::Envoy, Flavor::Grpc] {
        let translation = translate(flavor, &[EDGE, WEB, &shop]);
        assert_eq!(forwarding(&translation), [false, true]);
        assert_eq!(
            refused(&translation),
            ["VirtualHost/shop routes[0].match.client_ips"]
        );
    }
    let limited = EDGE.replace("http", "http, connections_per_client: { max: 1 }");
    assert_eq!(
        refused(&translate(Flavor::Envoy, &[&limited])),
        ["Listener/edge connections_per_client"]
    );
}

#[test]
fn checks_that_envoy_would_send_differently_refuse_their_route() {
    for settings in [
        "protocol: forward_auth, path: /auth",
        "path_prefix: '/auth?rd='",
    ] {
        let fields =
            format!("filters: [ext_authz: {{ cluster: web, {settings} }}], routes: [to: web]");
        let translation = translate(Flavor::Envoy, &[EDGE, WEB, &host("shop", &fields)]);
        assert_eq!(forwarding(&translation), [false], "{settings}");
    }
}

#[test]
fn header_edits_that_envoy_would_reorder_refuse_their_route() {
    let stripped = WEB.replace(
        "web",
        "stripped, headers: { request: { remove: [x-token] } }",
    );
    let set = "headers: { request: { set: { x-token: a } } }";
    let fields = format!(
        "routes: [{{ match: {{ path: /a }}, to: stripped, {set} }}, \
         {{ match: {{ path: /b }}, to: {{ web: 1, stripped: 1 }} }}, \
         {{ to: {{ web: 1, stripped: 1 }}, {set} }}]"
    );
    let translation = translate(
        Flavor::Envoy,
        &[EDGE, WEB, &stripped, &host("shop", &fields)],
    );
    assert_eq!(forwarding(&translation), [true, true, false]);
    assert_eq!(refused(&translation), ["VirtualHost/shop routes[2].to"]);
}

#[test]
fn a_route_with_files_is_refused() {
    let shop = host("shop", "routes: [{ files: { root: /srv }, to: web }]");
    for flavor in [Flavor::Envoy, Flavor::Grpc] {
        let translation = translate(flavor, &[EDGE, WEB, &shop]);
        assert_eq!(forwarding(&translation), [false]);
        assert!(refused(&translation)[0].ends_with("files"));
    }
}

#[test]
fn a_listener_that_cannot_be_protected_is_left_out() {
    let listeners = [
        "protocol: udp, to: web, filters: [{ authorize: { allow: [{ client_ips: [10.0.0.1] }] } }]",
        "protocol: http, proxy_protocol: { mode: optional, trusted_sources: [10.0.0.1] }",
        "protocol: http, tls: internal",
        "protocol: http, tls: { strict_sni: true, certificates: [{ certificate_chain: /a, private_key: /b }] }",
    ];
    for fields in listeners {
        let listener = format!("{{ kind: Listener, name: edge, bind: ':80', {fields} }}");
        let translation = translate(Flavor::Envoy, &[&listener, WEB]);
        for kind in [ResourceType::Listener, ResourceType::Route] {
            assert_eq!(translation.resources.of_type(kind).len(), 0, "{fields}");
        }
        assert!(refused(&translation)[0].starts_with("Listener/edge"));
    }
}

#[test]
fn a_route_that_sends_the_value_of_a_secret_is_refused() {
    let translation = translate(Flavor::Envoy, &[&example("secret-values.yaml")]);
    assert_eq!(forwarding(&translation), [false]);
    assert_eq!(
        refused(&translation),
        ["VirtualHost/payments routes[0].headers"]
    );
}

#[test]
fn credentials_are_included_only_on_request() {
    let fields = format!("routes: [{{ filters: [{{ {SHA1_USER} }}], to: api }}]");
    let plaintext = EDGE.replace("edge", "plain");
    let config = config(&[
        &example("secrets.yaml"),
        &plaintext,
        &host("admin", &fields),
    ]);
    let mut translator = Translator::new(Flavor::Envoy);
    for credentials in [None, Some::<&dyn Credentials>(&Keys("")), None] {
        let translation = translator.translate(&config, credentials);
        let served = all(&translation).into_iter();
        let served: String = served
            .map(|it| String::from_utf8_lossy(&it.bytes))
            .collect();
        let exported = export(&config, credentials).bootstrap.to_string();
        for secret in ["PRIVATE KEY", "W6ph5Mm5"] {
            assert_eq!(served.contains(secret), credentials.is_some(), "{secret}");
            assert_eq!(exported.contains(secret), credentials.is_some(), "{secret}");
        }
        assert_eq!(refused(&translation).is_empty(), credentials.is_some());
    }
}

#[test]
fn a_renewed_certificate_changes_only_its_secret() {
    let listener = EDGE.replace("http", "http, tls: internal");
    let config = config(&[&listener, WEB, &host("shop", "routes: [{ to: web }]")]);
    let mut translator = Translator::new(Flavor::Envoy);
    let before = translator.translate(&config, Some(&Keys("old"))).resources;
    let after = translator.translate(&config, Some(&Keys("new"))).resources;
    let changed = ResourceType::ALL.map(|kind| after.changed_since(&before, kind).count());
    assert_eq!(changed, [0, 0, 1, 0, 0]);
}

#[test]
fn routes_are_renamed_for_other_filters_but_not_for_other_rules() {
    let with = |filters: &str| {
        let shop = host(
            "shop",
            &format!("filters: [{filters}], routes: [{{ to: web }}]"),
        );
        let translation = translate(Flavor::Envoy, &[EDGE, WEB, &shop]);
        let listeners = translation.resources.version(ResourceType::Listener);
        (routes(&translation).name.clone(), listeners)
    };
    let denying = with("{ authorize: { deny: [{ path: /a }] } }");
    assert_ne!(with("").0, denying.0);
    assert_eq!(with("{ authorize: { deny: [{ path: /b }] } }"), denying);
}

#[test]
fn a_draining_listener_gets_no_routes_that_rely_on_stricter_settings() {
    let tls = |fields: &str| {
        format!("tls: {{ certificates: [{{ certificate_chain: /a, private_key: /b }}], {fields} }}")
    };
    let settings = [
        "trusted_hops: 0".to_owned(),
        "trusted_hops: 1".to_owned(),
        "escaped_slashes: keep".to_owned(),
        "proxy_protocol: required".to_owned(),
        "proxy_protocol: { mode: required, trusted_sources: [10.0.0.1] }".to_owned(),
        tls(""),
        tls("client_certificate: { trusted_ca: /c }"),
        tls("client_certificate: { trusted_ca: /d }"),
        tls("client_certificate: { trusted_ca: /d, mode: optional }"),
        tls("client_certificate: { trusted_ca: /d, subject_alt_names: [a.test] }"),
    ];
    let name = |fields: &String| {
        let listener = EDGE.replace("http", &format!("http, {fields}"));
        routes(&translate(Flavor::Envoy, &[&listener])).name.clone()
    };
    let names: BTreeSet<_> = settings.iter().map(name).collect();
    assert_eq!(names.len(), settings.len());
    assert!(names.contains(&name(&tls("").replace("/a", "/renewed"))));
}

#[test]
fn a_client_gets_a_cluster_with_a_key_only_if_it_uses_it() {
    let secrets = example("secrets.yaml").replace("  sni:", "  certificate: shop\n  sni:");
    let mut set: ConfigSet = resources(&[&secrets, WEB]).into_iter().collect();
    let id = |it: &Arc<proxy_config::Resource>| it.id();
    let users = [Kind::Listener, Kind::VirtualHost].map(|kind| set.of_kind(kind).map(id));
    for user in Vec::from_iter(users.into_iter().flatten()) {
        set.remove(&user);
    }
    let mut translator = Translator::new(Flavor::Envoy);
    for (cluster, secrets) in [("web", 0), ("api", 1), ("web", 0)] {
        let listener = EDGE.replace("http", &format!("tcp, to: {cluster}"));
        set.insert(resources(&[&listener]).remove(0));
        let translation = translator.translate(&compile_set(&set, None).config, Some(&Keys("")));
        let served = translation.resources;
        let has = |key| served.get(ResourceType::Cluster, key).is_some();
        assert!(has("default/web"));
        assert_eq!(has("default/api"), cluster == "api");
        assert_eq!(served.of_type(ResourceType::Secret).len(), secrets);
    }
}

#[test]
fn a_host_that_catches_another_hosts_ports_rejects_them_first() {
    let with = |name: &str, domains: &str| {
        host(name, "routes: [{ to: web }]").replace(&format!("{name}.test"), domains)
    };
    let forwards = |own: &str, other: &str| {
        let documents = [EDGE, WEB, &with("a", own), &with("b", other)];
        forwarding(&translate(Flavor::Envoy, &documents))
    };
    assert_eq!(forwards("'*'", "'*.b.test'"), [true]);
    // The first route rejects ports such as `:080`.
    assert_eq!(forwards("'a.test:81'", "'*.b.test'"), [false, true]);
    for (own, other) in [
        ("'*', 'a.test:81'", "'*.b.test'"),
        ("'*'", "'b.*:81'"),
        ("'*:81'", "'b.*'"),
    ] {
        assert_eq!(forwards(own, other), [false, false, true], "{own}");
    }
}

#[test]
fn a_rewrite_that_could_create_a_dot_segment_is_guarded_or_refused() {
    for (substitution, expected, is_reported) in [
        (r"/static/\1/\2", &[false, true][..], false),
        (r"/static/\1\2", &[false, true], true),
        (r"/static/\1.\2", &[false], true),
    ] {
        let rewrite = format!("{{ pattern: '^/(.*)-(.*)', substitution: '{substitution}' }}");
        let fields = format!("routes: [{{ to: web, rewrite: {{ path_regex: {rewrite} }} }}]");
        let translation = translate(Flavor::Envoy, &[EDGE, WEB, &host("shop", &fields)]);
        assert_eq!(forwarding(&translation), expected, "{substitution}");
        assert_eq!(!refused(&translation).is_empty(), is_reported);
    }
}

#[test]
fn priorities_have_no_gaps_and_prefer_the_zone() {
    let config = config(
        &["{ kind: Cluster, name: web, prefer_zone: true, endpoints: [
        { address: '127.0.0.1:1', zone: a, priority: 9 },
        { address: '127.0.0.1:2', zone: b, weight: 3 },
        { address: '127.0.0.1:3', zone: a }] }"],
    );
    let cluster = config.clusters.values().next().unwrap();
    let assignment = |flavor, health| {
        let members = cluster.endpoints.iter().map(|it| (it, health));
        let resource = endpoints(flavor, cluster, Some("a"), members.clone());
        assert_eq!(
            resource,
            endpoints(flavor, cluster, Some("a"), members.rev())
        );
        ClusterLoadAssignment::decode(resource.bytes)
            .unwrap()
            .endpoints
    };
    let groups = assignment(Flavor::Grpc, Health::Healthy).into_iter();
    let groups = groups.map(|it| {
        let weight = it.load_balancing_weight.unwrap().value;
        format!("{} {} {weight}", it.priority, it.locality.unwrap().zone)
    });
    assert_eq!(groups.collect::<Vec<_>>(), ["0 a 1", "1 b 3", "2 a 1"]);
    // Envoy has its own panic mode, and gRPC has none.
    let status = |flavor| assignment(flavor, Health::Unhealthy)[0].lb_endpoints[0].health_status;
    assert_eq!([status(Flavor::Envoy), status(Flavor::Grpc)], [2, 1]);
}

#[test]
fn a_grpc_name_selects_the_listener_and_virtual_host() {
    let secure = EDGE.replace("edge", "secure").replace(":80", ":443");
    let redirect = host(
        "shop",
        "listeners: [edge], routes: [{ redirect: { scheme: https } }]",
    );
    let shop = "{ kind: VirtualHost, name: main, domains: [shop.test, '*.shop.test'], \
                listeners: [secure], routes: [{ to: web }] }";
    let config = config(&[EDGE, &secure, WEB, &redirect, shop]);
    let routes = |name| grpc_listener(&config, name).map(|it| it.references[0].name.to_string());
    for name in ["shop.test", "a.shop.test", "shop.test:9000"] {
        assert_eq!(routes(name).unwrap(), "default/secure/default/main");
    }
    assert_eq!(routes("shop.test:80").unwrap(), "default/edge/default/shop");
    assert_eq!(routes("other.test"), None);
    assert_eq!(routes("not a host"), None);
}

#[test]
fn a_grpc_listener_follows_its_domain_to_another_host_or_listener() {
    let shop = host("shop", "routes: [{ to: web }]");
    let moved = shop.replace("name: shop", "name: main");
    let other = EDGE.replace("edge", "other");
    let mut translator = Translator::new(Flavor::Grpc);
    for (listener, host, expected) in [
        (EDGE, &shop, "default/edge/default/shop"),
        (EDGE, &moved, "default/edge/default/main"),
        (&other, &moved, "default/other/default/main"),
    ] {
        let translation = translator.translate(&config(&[listener, WEB, host]), None);
        let found = translation
            .resources
            .get(ResourceType::Listener, "shop.test");
        assert_eq!(&*found.unwrap().references[0].name, expected);
        assert_eq!(
            all(&translation),
            all(&translate(Flavor::Grpc, &[listener, WEB, host]))
        );
    }
}

/// Changes of which any sequence leads to a valid config.
fn changes() -> Vec<String> {
    let mutual = "http, tls: { certificates: [{ certificate_chain: /a, private_key: /b }], \
                  client_certificate: { trusted_ca: /c } }";
    vec![
        EDGE.to_owned(),
        EDGE.replace("http", mutual),
        EDGE.replace("http", "http, filters: [{ authorize: { allow: [] } }]"),
        EDGE.replace("http", "tcp, to: web"),
        WEB.to_owned(),
        WEB.replace(
            "]",
            "], tls: { sni: web.test }, headers: { request: { remove: [a] } }",
        ),
        host("a", "routes: [{ to: web }]"),
        host(
            "a",
            "filters: [{ ext_authz: { url: 'http://127.0.0.1:1', request_headers: [host] } }], routes: [{ to: web }]",
        ),
        host("b", "routes: [{ respond: { status: 200 } }]"),
        host("b", "routes: [{ to: web }]").replace("b.test", "'a.test:8443'"),
        "{ kind: Defaults, trusted_hops: 1, access_log: json }".to_owned(),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        rng_seed: proptest::test_runner::RngSeed::Fixed(35),
        ..ProptestConfig::default()
    })]

    #[test]
    fn reuse_gives_the_same_result_as_a_new_translator(
        steps in prop::collection::vec(prop::sample::select(changes()), 1..12),
    ) {
        let mut set: ConfigSet = resources(&[EDGE, WEB]).into_iter().collect();
        let mut compiled = compile_set(&set, None);
        let mut translators = [Flavor::Envoy, Flavor::Grpc].map(|it| (it, Translator::new(it)));
        for step in steps {
            set.insert(resources(&[&step]).remove(0));
            compiled = compile_set(&set, Some(&compiled));
            for (flavor, translator) in &mut translators {
                let reused = translator.translate(&compiled.config, None);
                let fresh = Translator::new(*flavor).translate(&compiled.config, None);
                prop_assert_eq!(all(&reused), all(&fresh));
                prop_assert_eq!(reused.unsupported, fresh.unsupported);
            }
        }
    }
}

#[test]
fn a_host_has_its_own_sampling_and_refuses_escaped_slashes() {
    let fields = "escaped_slashes: refuse, tracing: { sample_percent: 5 }, routes: [{ to: web }]";
    let translation = translate(Flavor::Envoy, &[EDGE, WEB, &host("a", fields)]);
    let config = RouteConfiguration::decode(routes(&translation).bytes.clone()).unwrap();
    let [guard, route] = &config.virtual_hosts[0].routes[..] else {
        panic!("{config:?}")
    };
    assert!(matches!(&guard.action, Some(Action::DirectResponse(it)) if it.status == 400));
    let share = route.tracing.as_ref().unwrap().random_sampling.as_ref();
    assert_eq!(share.unwrap().numerator, 50_000);
}

#[test]
fn an_identity_header_is_removed_on_the_other_routes_to_its_upstream() {
    let login = SHA1_USER.replace("users:", "user_header: x-who, users:");
    let fields = format!(
        "routes: [{{ match: {{ path: /a }}, filters: [{{ {login} }}], to: web }}, \
         {{ match: {{ path: /b }}, to: other }}, {{ to: web }}]"
    );
    let other = WEB.replace("web", "other");
    let compiled = config(&[EDGE, WEB, &other, &host("shop", &fields)]);
    // Envoy gets the password hashes only with credentials.
    let envoy = Translator::new(Flavor::Envoy).translate(&compiled, Some(&Keys("key")));
    let config = RouteConfiguration::decode(routes(&envoy).bytes.clone()).unwrap();
    let removes = config.virtual_hosts[0].routes[..3].iter().map(|route| {
        let mut filters = route.typed_per_filter_config.values();
        filters.any(|it| String::from_utf8_lossy(&it.value).contains("x_who"))
    });
    assert_eq!(Vec::from_iter(removes), [true, false, true]);
}
