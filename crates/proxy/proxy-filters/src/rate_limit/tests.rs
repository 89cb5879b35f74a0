//! Tests of which requests share a bucket, on one node and between two.

use std::time::{Duration, Instant};

use http::Method;
use proxy_config::filter::rate_limit::KeyPart;
use serde_json::json;

use super::*;
use crate::testing::{TestRequest, compile_filter, worker_without_clusters};

/// A limit of one request an hour.
fn limit(settings: &str, node: &NodeContext) -> Rc<dyn Filter> {
    let entry = format!("rate_limit: {{ requests: 1, per: 1h, {settings} }}");
    let factory = crate::start(&compile_filter(&entry, ""), node);
    let factory = factory.unwrap().unwrap();
    factory.for_worker(&worker_without_clusters())
}

fn admits(filter: &Rc<dyn Filter>, mut request: TestRequest) -> bool {
    matches!(filter.on_request(&mut request), Decision::Continue)
}

fn with_headers(headers: &[(&str, &str)]) -> TestRequest {
    TestRequest::new(Method::GET, "/", headers)
}

fn from(address: &str) -> TestRequest {
    TestRequest {
        client_ip: address.parse().unwrap(),
        ..with_headers(&[])
    }
}

#[test]
fn ipv4_clients_count_by_address_and_ipv6_clients_by_network() {
    let filter = limit("by: client_ip", &NodeContext::default());
    for (address, is_new) in [
        ("192.0.2.1", true),
        ("192.0.2.2", true),
        ("192.0.2.1", false),
        ("2001:db8:0:1::1", true),
        ("2001:db8:0:1:ffff::2", false),
        ("2001:db8:0:2::1", true),
        ("0:0:c000:201::", true),
    ] {
        assert_eq!(admits(&filter, from(address)), is_new, "{address}");
    }
}

#[test]
fn a_missing_or_repeated_header_does_not_evade_the_limit() {
    let filter = limit("by: { header: key }", &NodeContext::default());
    for (headers, is_new) in [
        (&[("key", "a")][..], true),
        (&[("key", "b")], true),
        (&[("key", "a")], false),
        (&[], true),
        (&[], false),
        (&[("key", "c"), ("key", "a")], false),
    ] {
        let request = with_headers(headers);
        assert_eq!(admits(&filter, request), is_new, "{headers:?}");
    }
}

#[test]
fn all_spellings_of_a_host_share_a_bucket() {
    let filter = limit("by: { header: Host }", &NodeContext::default());
    for (host, is_new) in [("a.test", true), ("A.test.:80", false), ("b.test", true)] {
        let request = TestRequest {
            host: host.into(),
            ..with_headers(&[])
        };
        assert_eq!(admits(&filter, request), is_new, "{host}");
    }
}

#[test]
fn claims_of_any_type_select_a_bucket() {
    let filter = limit("by: { claim: org.id }", &NodeContext::default());
    for (claims, is_new) in [
        (json!({ "org": { "id": "a" } }), true),
        (json!({ "org": { "id": "a" }, "sub": "other" }), false),
        (json!({ "org": { "id": 7 } }), true),
        (json!({ "org": { "id": 7 } }), false),
        (json!({ "org": { "id": null } }), true),
        (json!({}), false),
        (json!(null), false),
    ] {
        let request = TestRequest {
            claims: claims.as_object().cloned().map(Rc::new),
            ..with_headers(&[])
        };
        assert_eq!(admits(&filter, request), is_new, "{claims}");
    }
}

#[test]
fn each_combination_of_a_list_has_its_own_bucket() {
    let filter = limit(
        "by: [{ header: a }, { header: b }]",
        &NodeContext::default(),
    );
    for (a, b, is_new) in [("xy", "z", true), ("x", "yz", true), ("xy", "z", false)] {
        let request = with_headers(&[("a", a), ("b", b)]);
        assert_eq!(admits(&filter, request), is_new, "{a} {b}");
    }
}

#[test]
fn nodes_share_a_limit_only_with_the_same_secret_and_settings() {
    const SETTINGS: &str = "by: { header: key }, scope: mesh";
    let node = |secret| NodeContext {
        shares: Arc::new(ShareExchange::new([secret; 16])),
        ..NodeContext::default()
    };
    let report = |node: &NodeContext| {
        let publication = node.shares.report(1024, Duration::ZERO, Instant::now());
        publication.report
    };
    let request = |key| with_headers(&[("key", key)]);
    let sender = node(1);
    let filter = limit(SETTINGS, &sender);
    assert_eq!(report(&sender), None);
    assert!(admits(&filter, request("a")));
    let reports = [report(&sender).unwrap().into()];

    for (secret, extra, is_shared) in [(1, "", true), (2, "", false), (1, ", burst: 2", false)] {
        let receiver = node(secret);
        let filter = limit(&format!("{SETTINGS}{extra}"), &receiver);
        receiver.shares.receive(&reports, Instant::now());
        let count = |key| (0..3).filter(|_| admits(&filter, request(key))).count();
        assert_eq!(count("b") - count("a"), usize::from(is_shared));
    }
}

#[test]
fn a_claim_selects_a_plan_whose_buckets_the_nodes_share() {
    let settings =
        "scope: mesh, plans: [{ name: pro, match: { claims: { plan: pro } }, requests: 3 }]";
    let nodes = [(); 2].map(|()| NodeContext {
        shares: Arc::new(ShareExchange::new([1; 16])),
        ..NodeContext::default()
    });
    let [sender, receiver] = nodes.each_ref().map(|node| limit(settings, node));
    let request = |plan: &str| TestRequest {
        claims: json!({ "plan": [plan] }).as_object().cloned().map(Rc::new),
        ..with_headers(&[])
    };
    assert!(admits(&sender, request("pro")));
    let publication = nodes[0].shares.report(1024, Duration::ZERO, Instant::now());
    nodes[1]
        .shares
        .receive(&[publication.report.unwrap().into()], Instant::now());
    let count = |plan| (0..4).filter(|_| admits(&receiver, request(plan))).count();
    assert_eq!(["pro", "free", "other"].map(count), [2, 1, 0]);
}

/// Nodes of different versions must agree on these.
#[test]
fn the_hashes_are_stable() {
    let hasher = KeyHasher::new(&[1; 16], "limit");
    let parts = [KeyPart::ClientIp, KeyPart::Header(header::ACCEPT)];
    let key = hasher.key(&parts, &with_headers(&[("accept", "a")]));
    assert_eq!(hasher.limit_id(), 15_609_595_259_072_569_314);
    assert_eq!(key, 3_929_197_153_185_407_356);
}
