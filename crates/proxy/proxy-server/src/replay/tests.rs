//! Predictions for single shapes, and their properties for random configs.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_report::impact::Replays;
use mesh_report::report::{Arrivals, Effect};
use model::ConfigRevision;
use proptest::prelude::*;
use proxy_config::compiled::{Cluster, Endpoint, Files, Listener, TargetNode};
use proxy_config::{compile, parse_documents};

use super::*;
use crate::files::error::FileError;
use crate::files::name::FileName;
use crate::files::node::FileInfo;
use crate::sample::Group;
use crate::sample::shape::{Payload, Request, Tls};

const BASE: &str = "\
{kind: Listener, name: web, bind: ':80', protocol: http}
{kind: VirtualHost, name: shop, domains: [a], routes: [{to: app}]}
{kind: Cluster, name: app, endpoints: ['10.0.0.2:1']}
{kind: Cluster, name: next, endpoints: ['10.0.0.3:1']}
{kind: Cluster, name: empty, service: nothing}";

/// Has valid certificates, and has discovered no endpoints. Port 7 refuses connections.
struct Node(Arc<CompiledConfig>);

impl NodeState for Node {
    fn file(&self, _: &Arc<Files>, _: FileName) -> Result<FileInfo, FileError> {
        Err(FileError::NotFound)
    }

    fn refuses(&self, _: &Cluster, endpoint: &Endpoint) -> bool {
        endpoint.address.port() == 7
    }

    fn start_page(&self, _: &Arc<Files>) -> Option<String> {
        None
    }

    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }

    fn certificate(&self, _: &Listener, _: Option<&str>, _: IpAddr) -> Certificate {
        Certificate::Valid {
            issuer: "ca".into(),
        }
    }

    fn cluster(&self, key: &str) -> Option<Arc<Cluster>> {
        self.0.clusters.values().find(|it| *it.key == *key).cloned()
    }
}

fn config(lines: &str) -> Arc<CompiledConfig> {
    let resources = parse_documents("test", &lines.replace('\n', "\n---\n")).unwrap();
    let target = TargetNode {
        node: "n1".parse().unwrap(),
        labels: Default::default(),
        proxy_ip: [0; 4].into(),
    };
    let compiled = compile(
        &resources.into_iter().collect(),
        &target,
        None,
        ConfigRevision(1),
    );
    assert_eq!(compiled.rejected, [], "{lines}");
    compiled.config
}

/// Each shape stands for 100 requests.
fn impact(shapes: &[Shape], old: &str, new: &str) -> NodeImpact {
    let group = |shape: &Shape| Group {
        shapes: vec![Arc::new(shape.clone())],
        count: 100,
        ..Group::default()
    };
    let sample = Sample {
        groups: shapes.iter().map(group).collect(),
        ..Sample::default()
    };
    let old = config(old);
    replay(&sample, &old, &config(new), &Node(old.clone()))
}

/// Each line has a replacement for `part` of `old`, and after `=>` the start of each row.
fn check(shape: &Shape, old: &str, part: &str, cases: &str) {
    assert!(old.contains(part));
    let mut wrong = Vec::new();
    for (new, expected) in cases.lines().filter_map(|it| it.trim().split_once(" =>")) {
        let rows = impact(std::slice::from_ref(shape), old, &old.replace(part, new)).rows;
        let rows: Vec<_> = rows
            .iter()
            .map(|it| format!(" {:?} {} {}", it.effect, it.count, it.after))
            .collect();
        let expected: Vec<_> = expected.split_terminator(';').collect();
        if rows.len() != expected.len()
            || rows
                .iter()
                .zip(expected)
                .any(|(row, it)| !row.starts_with(it))
        {
            wrong.push((new, rows));
        }
    }
    assert_eq!(wrong, []);
}

fn edited(mut shape: Shape, edit: impl FnOnce(&mut Request)) -> Shape {
    if let Payload::Http(request) = &mut shape.payload {
        edit(request);
    }
    shape
}

#[test]
fn a_host_decides_about_escaped_slashes() {
    let part = "escaped_slashes: keep, routes: [";
    let cases = "
        escaped_slashes: refuse, routes: [ => Fails 100 400
        routes: [ =>
        escaped_slashes: keep, routes: [{match: {path: /x/y}, to: next}, => Fails 100 400
        escaped_slashes: keep, access_log: none, routes: [ =>";
    check(
        &Shape::http("a/x%2Fy", &[]),
        &BASE.replace("routes: [", part),
        part,
        cases,
    );
}

#[test]
fn ipv6_clients_need_bind_ipv6() {
    let mut shape = Shape::http("a/", &[]);
    let old = format!("{BASE}\n{{kind: Defaults, bind_ipv6: true}}");
    check(&shape, &old, "true", "false =>");
    shape.ends.local = "[2001:db8::1]:80".parse().unwrap();
    let case = "false => Fails 100 no listener at the address";
    check(&shape, &old, "true", case);
}

#[test]
fn listeners_must_suit_their_clients() {
    let mut shape = Shape::http("a/", &[]);
    let cases = "
        ':81' => Fails 100 no listener
        '127.0.0.1:80' => Fails 100 no listener at the address
        '[::]:80' => Fails 100 no listener at the address
        '10.0.0.1:80' =>
        ':80', tls: internal => Fails 100 Listener/web requires TLS
        ':80', proxy_protocol: required => Fails 100 Listener/web requires a PROXY
        ':80', proxy_protocol: optional =>
        ':80', connections_per_client: {max: 9} => Unknown 100 connections_per_client
        ':80', connections_per_client: {max: 9, exempt: [192.0.2.7]} =>
        ':80', head_timeout: 1ms => Unknown 100 a timeout";
    check(&shape, BASE, "':80'", cases);

    shape.ends.proxy = Some([10, 1, 1, 1].into());
    let cases = "
        idle_timeout: 1h => Fails 100 Listener/web does not accept PROXY
        proxy_protocol: {mode: optional, trusted_sources: [10.2.0.0/16]} => Fails 100 Listener/web does not trust
        proxy_protocol: optional =>";
    check(
        &shape,
        &BASE.replace("http", "http, proxy_protocol: required"),
        "proxy_protocol: required",
        cases,
    );
}

#[test]
fn routes_and_exemptions_see_the_sampled_client() {
    let shape = Shape::http("a/", &[]);
    let cases = "
        match: {client_ips: [192.0.2.0/24]}, to: app =>
        match: {client_ips: [10.0.0.0/8]}, to: app => Fails 100 404
        filters: [rate_limit: {concurrent: 1}], to: app => Unknown 100
        filters: [rate_limit: {concurrent: 1, exempt: [192.0.2.7]}], to: app => Changes 100 passes";
    check(&shape, BASE, "to: app", cases);

    let old = BASE.replace("to: app", "match: {client_ips: [192.0.2.7]}, to: app");
    let cases = "':80', trusted_hops: 1 => Unknown 100 404, depending on the client's address";
    check(&shape, &old, "':80'", cases);
}

#[test]
fn connections_are_judged_by_what_the_proxy_saw_of_them() {
    let old = BASE.replace(
        "http}\n{kind: VirtualHost, name: shop, domains: [a], routes: [{to: app}]",
        "tcp, to: app",
    );
    let mut shape = Shape {
        payload: Payload::Tcp,
        ..Shape::http("a/", &[])
    };
    let cases = "
        udp, to: app => Fails 100 no listener
        http => Unknown 100 Listener/web serves http
        tcp, to: empty => Fails 100 Cluster/empty has no endpoints
        tcp, to: app, filters: [authorize: {allow: [client_ips: [10.0.0.0/8]]}] => Fails 100 denied
        tcp, to: app, tls: {certificates: [{certificate_chain: /c, private_key: /k}]} => Fails 100";
    check(&shape, &old, "tcp, to: app", cases);

    shape.payload = Payload::Passthrough(vec![("h2".into(), true)]);
    shape.tls = Some(Tls {
        server_name: Some("a".into()),
        ..Tls::default()
    });
    let cases = "
        routes: [{match: {server_names: [b]}, to: app}] => Fails 100 no route
        routes: [{match: {server_names: [a], alpn: [h2]}, to: app}] =>
        routes: [{match: {server_names: [a], alpn: [mqtt]}, to: app}] => Unknown 100";
    check(
        &shape,
        &old.replace("tcp", "tls_passthrough"),
        "to: app",
        cases,
    );
}

#[test]
fn routes_fail_move_or_cannot_be_judged() {
    let shape = Shape::http(
        "a/cart?v=1",
        &[("x-team", "blue"), ("content-length", "2000")],
    );
    let cases = "
        to: next => Changes 100 Cluster/next
        to: [{cluster: app, weight: 9}, {cluster: next, weight: 1}] => Changes 10 Cluster/next
        to: [{cluster: app, weight: 3}, {cluster: empty, weight: 1}] => Fails 25 503
        respond: {status: 503} => Fails 100 503: direct
        respond: {status: 200} => Changes 100 200
        redirect: {host: a} => Fails 100 redirect loop
        redirect: {host: b} => Fails 100 redirect 301 to http://b
        match: {path: /cart}, redirect: {path: /x}}, {redirect: {path: /cart} => Fails 100 redirect loop
        match: {path: /cart}, redirect: {path: /x}}, {to: app => Unknown 100 redirect 301 to http://a/x, if
        match: {path: /cart}, redirect: {path: /x}}, {respond: {status: 200} => Changes 100 redirect 301 to http://a/x
        match: {path: /cart}, redirect: {path: /x}}, {to: app, rewrite: {path: /cart} => Changes 100 redirect
        match: {path: /cart}, redirect: {path: /x} => Fails 100 redirect 301 to http://a/x, which gets 404
        match: {path: /cart}, redirect: {path: /x}}, {to: empty => Fails 100 redirect 301 to http://a/x, which gets 503
        match: {path: /x}, to: app}, {redirect: {path: /x} => Fails 100 redirect 301 to http://a/x, which loses the path
        to: app, match: {methods: [POST]} => Fails 100 404
        to: app, match: {headers: [{name: x-other, exact: a}]} => Fails 100 404
        to: app, match: {headers: [{name: x-team, present: true}]} =>
        to: app, match: {headers: [{name: x-team, exact: red}]} => Unknown 100 404, depending on header
        to: next, match: {query: [{name: v, exact: '2'}]}}, {to: app => Unknown 100 the route depends
        to: next, match: {query: [{name: w, exact: '2'}]}}, {to: app =>
        to: app, max_request_body: 1KiB => Fails 100 413
        to: app, buffering: {response: 1MiB} =>
        to: app, rewrite: {path: /v2} => Unknown 100 the upstream gets another path
        to: app, timeout: 1s => Unknown 100 a timeout
        to: app, timeout: 5m =>";
    check(&shape, BASE, "to: app", cases);
}

#[test]
fn traffic_fails_if_all_new_endpoints_refuse_connections() {
    let shape = Shape::http("a/", &[]);
    let cases = "
        2:9'] => Unknown 100 Cluster/app has new endpoints
        2:7'] => Fails 100 503: Cluster/app refuses connections
        2:7', '10.0.0.4:7'] => Fails 100 503
        2:7', '10.0.0.4:9'] => Unknown 100
        2:7', 'other.test:7'] => Unknown 100";
    check(&shape, BASE, "2:1']", cases);
    let stopped = BASE.replace("2:1", "2:7");
    check(
        &shape,
        &stopped,
        "2:7']",
        "2:7', '10.0.0.4:7'] => Unknown 100",
    );
    let unused = BASE.replace("3:1", "3:7");
    check(&shape, &unused, "to: app", "to: next => Fails 100 503");
}

#[test]
fn the_traffic_of_another_namespace_causes_no_connection() {
    let team = "\
{kind: Defaults, namespaces: [{name: team, hosts: [a]}]}
{kind: Cluster, namespace: team, name: own, endpoints: ['10.0.0.5:7']}
{kind: VirtualHost, namespace: team, name: site, domains: [a], routes: [{to: own}]}";
    let old = BASE.replace("[a]", "['*']");
    let rows = impact(&[Shape::http("a/", &[])], &old, &format!("{old}\n{team}")).rows;
    let outcomes = Vec::from_iter(rows.iter().map(|it| it.after.as_str()));
    assert_eq!(outcomes, ["Cluster/team/own has new endpoints"]);
}

#[test]
fn traffic_that_a_rule_rejects_or_redirects_is_not_unserved() {
    let shapes = [Shape::http("a/", &[])];
    let jwt = "to: app, filters: [jwt: {jwks: {url: 'https://k.test/'}}]";
    for (part, new, is_unserved) in [
        ("':80'", "':81'", true),
        ("[a]", "[b]", true),
        ("to: app", "to: empty", true),
        ("to: app", "redirect: {host: a}", true),
        ("to: app", "redirect: {host: b}", false),
        ("to: app", "respond: {status: 503}", false),
        ("to: app", jwt, false),
    ] {
        let rows = impact(&shapes, BASE, &BASE.replace(part, new)).rows;
        let rows = Vec::from_iter(rows.iter().map(|it| (it.effect, it.is_unserved)));
        assert_eq!(rows, [(Effect::Fails, is_unserved)], "{new}");
    }
}

#[test]
fn an_edited_redirect_is_not_judged_unless_its_target_is_known() {
    let routes = "match: {path: /a}, redirect: {path: /offers}}, \
        {match: {path: /local}, respond: {status: 200}}, {to: app";
    let cases = "
        path: /ofers => Unknown 100 redirect 301 to http://a/ofers, if
        path: /offers, host: b => Unknown 100 redirect 301 to http://b/offers, if
        path: /local => Changes 100 redirect 301
        path: /offers, code: 302 => Changes 100 redirect 302";
    let old = BASE.replace("to: app", routes);
    check(&Shape::http("a/a", &[]), &old, "path: /offers", cases);
}

#[test]
fn filters_are_judged_without_credentials() {
    let old = BASE.replace("to: app", "to: app, filters: [compress: {}]");
    let shape = Shape::http("a/", &[("authorization", "Basic eDp5"), ("cookie", "id=1")]);
    let cases = "
        jwt: {jwks: {url: 'https://k.test/'}} => Fails 100 401
        jwt: {jwks: {url: 'https://k.test/'}, optional: true} => Changes 100 without filter compress
        jwt: {jwks: {url: 'https://k.test/'}, from: [cookie: id]} => Unknown 100 depends on filter jwt
        authorize: {deny: [client_ips: [192.0.2.0/24]]} => Fails 100 403
        authorize: {deny: [client_ips: [192.0.2.0/24]], dry_run: true} => Changes 100 without
        authorize: {deny: [{unless: {methods: [GET]}}]} => Changes 100 without
        authorize: {allow: [claims: {role: admin}]} => Fails 100 403
        fault: {abort: {status: 503, percent: 30}} => Fails 30 503; Changes 70 without
        fault: {delay: {duration: 1s}} => Unknown 100
        rate_limit: {requests: 1, per: 1s} => Unknown 100";
    check(&shape, &old, "compress: {}", cases);
}

#[test]
fn forwarded_headers_count_only_while_they_are_trusted() {
    let headers = [
        ("x-forwarded-for", "10.9.9.9"),
        ("x-forwarded-proto", "https"),
    ];
    let shape = edited(Shape::http("a/", &headers), |it| it.was_trusted = true);
    let old = BASE.replace("http", "http, trusted_hops: 1");
    let allow = "to: app, filters: [authorize: {allow: [client_ips: [10.0.0.0/8]]}]";
    check(
        &shape,
        &old.replace("to: app", allow),
        "hops: 1",
        "hops: 0 => Fails 100 403",
    );
    let secure = "to: app, match: {headers: [{name: x-forwarded-proto, exact: https}]}}, {redirect: {scheme: https}";
    check(
        &shape,
        &old.replace("to: app", secure),
        "hops: 1",
        "hops: 0 => Fails 100 redirect loop",
    );
}

#[test]
fn a_success_under_an_earlier_config_is_no_certain_loss() {
    check(&Shape::http("removed/", &[]), BASE, ":80", ":81 =>");
    let local_reply = edited(Shape::http("a/", &[]), |it| it.upstream_status = None);
    check(&local_reply, BASE, ":80", ":81 => Unknown 100");
}

#[test]
fn rows_name_their_traffic_and_its_flows() {
    let shapes = [
        "a/cart",
        "a/users/1",
        "a/users/2",
        "a/reset/0123456789abcdef",
        "a/",
    ];
    let new = BASE.replace("to: app", "to: app, match: {path: /}");
    let impact = impact(&shapes.map(|url| Shape::http(url, &[])), BASE, &new);
    let traffic: Vec<_> = impact.rows.iter().map(|it| &it.traffic).collect();
    assert_eq!(traffic, ["GET a/users/*", "GET a/cart", "GET a/reset/*"]);
    let (row, moved) = (&impact.rows[0], &impact.rows[0].moves[0]);
    assert_eq!(
        [&row.after, &row.before, &row.namespaces[0]],
        ["404", "Cluster/app", "default"]
    );
    assert_eq!((moved.count, moved.of, impact.total), (200, 500, 500));
    assert_eq!(moved.from.cluster.as_deref(), Some("default/app"));
    assert_eq!(moved.to.as_ref().unwrap().host, None);
}

#[test]
fn a_skipped_filter_is_a_difference() {
    let old = BASE.replace(
        "routes:",
        "filters: [authorize: {deny: [path: /x]}], routes:",
    );
    let cases = "
        to: app, skip_filters: [authorize] => Changes 100 without filter authorize
        to: next, skip_filters: [authorize] => Changes 100 Cluster/next, without filter";
    check(&Shape::http("a/", &[]), &old, "to: app", cases);
}

#[test]
fn an_unchanged_filter_is_not_judged_if_its_input_changes() {
    let shape = Shape::http("a/", &[("authorization", "Bearer x")]);
    let jwt = "jwt: {jwks: {url: 'https://k.test/'}}";
    let authz = "ext_authz: {url: 'http://authz.test/'}";
    let limit = "rate_limit: {concurrent: 1, plans: [{name: a, users: [ann], unlimited: true}]}";
    for filter in [authz, limit] {
        let old = BASE.replace("to: app", &format!("to: app, filters: [{jwt}, {filter}]"));
        check(&shape, &old, jwt, "compress: {} => Unknown 100 depends on");
        check(&shape, &old, "shop", "store =>");
    }
}

#[test]
fn an_upload_is_judged_by_its_size_its_wait_and_its_method() {
    let shape = edited(Shape::http("a/", &[]), |it| {
        it.method = http::Method::POST;
        (it.received_bytes, it.waited) = (2000, Duration::from_secs(2));
    });
    let cases = "
        to: app, max_request_body: 1KiB => Fails 100 413
        to: app, max_request_body: 2KiB => Unknown 100
        to: app, timeout: 1s => Fails 100 times out
        to: app, timeout: 3s => Unknown 100
        match: {path: /}, redirect: {path: /x}}, {to: app => Unknown 100 redirect 308 to http://a/x, if
        match: {path: /}, redirect: {path: /x, code: 301}}, {to: app => Fails 100 redirect 301 to http://a/x, which loses the method";
    check(&shape, BASE, "to: app", cases);
}

#[test]
fn a_tighter_limit_fails_if_the_nodes_that_share_it_exceed_it() {
    // Each of three nodes has 90 requests a minute, and three open responses.
    let arrivals = Arrivals {
        count: 90,
        first_secs: 60,
        last_secs: 0,
    };
    let group = Group {
        shapes: vec![Arc::new(Shape::http("a/", &[]))],
        count: 90,
        arrivals: [arrivals; 2],
        open: 3,
        is_one_client: true,
        ..Group::default()
    };
    let sample = Sample {
        groups: vec![group],
        ..Sample::default()
    };
    let limited = |limit: &str| {
        let route = format!("to: app, filters: [rate_limit: {{by: client_ip, {limit}}}]");
        config(&BASE.replace("to: app", &route))
    };
    let ample = "requests: 600, per: 1m";
    for (before, after, fails) in [
        (ample, "requests: 600, per: 1h", true),
        (ample, "requests: 120, per: 1m", false),
        (ample, "requests: 120, per: 1m, scope: mesh", true),
        (ample, "requests: 300, per: 1m, scope: mesh", false),
        (ample, "requests: 1, per: 1m, dry_run: true", false),
        (ample, "concurrent: 2", true),
        (ample, "concurrent: 3", false),
        ("requests: 50, per: 1m", "requests: 60, per: 1m", false),
        ("concurrent: 1, exempt: [192.0.2.7]", "concurrent: 1", true),
    ] {
        let (old, mut replays) = (limited(before), Replays::default());
        let impact = replay(&sample, &old, &limited(after), &Node(old.clone()));
        for node in ["n1", "n2", "n3"] {
            replays.add(node.parse().unwrap(), Ok(impact.clone()));
        }
        let rows = replays.merged().rows;
        let rows = Vec::from_iter(rows.iter().map(|it| (it.effect == Effect::Fails, it.count)));
        assert_eq!(rows, [(fails, 270)], "{after}");
    }
}

fn configs() -> impl Strategy<Value = String> {
    let conditions = prop::sample::select(vec![
        "",
        "path_prefix: /x",
        "path: /x/y",
        "headers: [{name: x-team, exact: red}]",
        "query: [{name: v, present: true}]",
    ]);
    let actions = prop::sample::select(vec![
        "to: app",
        "to: empty",
        "to: [{cluster: app, weight: 1}, {cluster: next, weight: 2}, {cluster: empty, weight: 4}]",
        "respond: {status: 200}",
        "respond: {status: 403}",
        "redirect: {path: /x}",
        "to: app, filters: [fault: {abort: {status: 503, percent: 30}}]",
        "to: next, filters: [rate_limit: {requests: 1, per: 1s}]",
    ]);
    let route =
        (conditions, actions).prop_map(|(it, action)| format!("{{match: {{{it}}}, {action}}}"));
    prop::collection::vec(route, 1..5)
        .prop_map(|routes| BASE.replace("{to: app}", &routes.join(", ")))
}

fn shapes() -> impl Strategy<Value = Shape> {
    ("a/(x|x/y|z)(\\?v=1)?", 0..2_usize)
        .prop_map(|(url, count)| Shape::http(&url, &[("x-team", "red")][..count]))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn equal_configs_differ_in_nothing_and_renames_fail_nothing(old in configs(), shape in shapes()) {
        let shapes = [shape];
        prop_assert_eq!(impact(&shapes, &old, &old).rows, []);
        let names = ["web", "shop", "app", "next", "empty"].into_iter();
        let new = names.fold(old.clone(), |text, name| text.replace(name, &format!("{name}2")));
        prop_assert!(impact(&shapes, &old, &new).rows.iter().all(|it| it.effect != Effect::Fails));
    }

    #[test]
    fn no_traffic_is_counted_twice_or_lost_in_both_directions(old in configs(), new in configs(), shape in shapes()) {
        let shapes = [shape];
        let (there, back) = (impact(&shapes, &old, &new).rows, impact(&shapes, &new, &old).rows);
        // Each row is rounded.
        prop_assert!(there.iter().map(|it| it.count - 1).sum::<u64>() <= 100, "{there:?}");
        let loses_all = [there, back].map(|rows| rows.iter().any(|it| (it.effect, it.count) == (Effect::Fails, 100)));
        prop_assert_ne!(loses_all, [true, true]);
    }
}
