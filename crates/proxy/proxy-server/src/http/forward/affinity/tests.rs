//! Tests of the hash policies.

use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::*;

fn headers(fields: &[(&'static str, &str)]) -> HeaderList {
    let mut headers = HeaderList::new();
    for (name, value) in fields {
        headers.append(*name, value.parse::<HeaderValue>().unwrap());
    }
    headers
}

fn affinity(policies: &[(HashOn, bool)], fields: &[(&'static str, &str)], query: &str) -> Affinity {
    let policies: Vec<HashPolicy> = policies
        .iter()
        .map(|(on, terminal)| HashPolicy {
            on: on.clone(),
            terminal: *terminal,
        })
        .collect();
    let headers = headers(fields);
    let input = HashInput {
        received: &headers,
        forwarded: &headers,
        overwritten: &[],
        query,
        peer: "10.0.0.1",
        client: [10, 0, 0, 1].into(),
    };
    Affinity::from_policies(&policies, &input, &mut SmallRng::seed_from_u64(1))
}

fn key(policies: &[(HashOn, bool)], fields: &[(&'static str, &str)], query: &str) -> Option<u64> {
    affinity(policies, fields, query).key
}

fn header() -> HashOn {
    HashOn::Header("x-user".into())
}

fn query() -> HashOn {
    HashOn::QueryParameter("user".into())
}

fn cookie(ttl: Option<u64>) -> HashOn {
    HashOn::Cookie {
        name: "sid".into(),
        new: ttl.map(|seconds| NewCookie {
            ttl: Duration::from_secs(seconds),
            path: Some("/shop".into()),
            attributes: Box::default(),
        }),
    }
}

#[test]
fn header_hash_ignores_the_order_of_values() {
    let by = |fields: &[(&'static str, &str)]| key(&[(header(), false)], fields, "");
    assert_eq!(by(&[]), None);
    assert_eq!(by(&[("x-other", "a")]), None);
    assert_eq!(by(&[("x-user", "ann")]), Some(hash(b"ann", 0)));
    let both = by(&[("x-user", "ann"), ("x-user", "bob")]);
    assert_eq!(both, by(&[("x-user", "bob"), ("x-user", "ann")]));
    assert_ne!(both, by(&[("x-user", "ann")]));
    assert_ne!(both, by(&[("x-user", "annbob")]));
}

#[test]
fn cookie_is_found_at_any_position() {
    let by = |fields: &[(&'static str, &str)]| key(&[(cookie(None), false)], fields, "");
    let expected = Some(hash(b"a=b", 0));
    for value in ["sid=a=b", "x=1; sid=a=b", "x=1;sid=a=b ;y=2", "sid=\"a=b\""] {
        assert_eq!(by(&[("cookie", value)]), expected, "{value}");
    }
    assert_eq!(by(&[("cookie", "x=1"), ("cookie", "sid=a=b")]), expected);
    for value in ["xsid=a", "sidx=a", "SID=a", "sid", ""] {
        assert_eq!(by(&[("cookie", value)]), None, "{value}");
    }
}

#[test]
fn generated_cookie_hashes_to_the_same_key_next_time() {
    let first = affinity(&[(cookie(Some(90)), false)], &[], "");
    let text = first.cookie.unwrap();
    let text = text.to_str().unwrap();
    let (pair, rest) = text.split_once("; ").unwrap();
    assert_eq!(rest, "Max-Age=90; Path=/shop; HttpOnly");
    assert_eq!(pair.len(), "sid=".len() + 16);
    let again = affinity(&[(cookie(Some(90)), false)], &[("cookie", pair)], "");
    assert_eq!((again.key, again.cookie), (first.key, None));

    let session = affinity(&[(cookie(Some(0)), false)], &[], "");
    let text = session.cookie.unwrap();
    assert!(!text.to_str().unwrap().contains("Max-Age"), "{text:?}");
    let none = affinity(&[(cookie(None), false)], &[], "");
    assert_eq!((none.key, none.cookie), (None, None));
}

#[test]
fn query_parameter_hash_uses_the_first_value() {
    let by = |text: &str| key(&[(query(), false)], &[], text);
    let expected = Some(hash(b"ann", 0));
    for text in ["?user=ann", "?a=b&user=ann", "?user=ann&user=bob"] {
        assert_eq!(by(text), expected, "{text}");
    }
    assert_eq!(by("?user"), Some(hash(b"", 0)));
    for text in ["", "?", "?users=ann", "?a=user=ann"] {
        assert_eq!(by(text), None, "{text}");
    }
}

#[test]
fn policies_combine_until_a_terminal_one_matches() {
    let fields = [("x-user", "ann")];
    let header_only = key(&[(header(), false)], &fields, "").unwrap();
    let in_order = key(&[(header(), false), (query(), false)], &fields, "?user=1");
    let reversed = key(&[(query(), false), (header(), false)], &fields, "?user=1");
    assert!(in_order != reversed && in_order != Some(header_only));
    // A policy that does not match has no effect.
    let missing = [(query(), true), (header(), false)];
    assert_eq!(key(&missing, &fields, ""), Some(header_only));
    let terminal = [(header(), true), (query(), false)];
    assert_eq!(key(&terminal, &fields, "?user=1"), Some(header_only));
    let after_terminal = [(header(), true), (cookie(Some(1)), false)];
    assert_eq!(affinity(&after_terminal, &fields, "").cookie, None);
}

#[test]
fn addresses_are_hashed_as_text_and_without_the_last_proxy() {
    let of = |address: &str| Some(address_key(address.parse().unwrap()));
    assert_eq!(key(&[(HashOn::SourceIp, false)], &[], ""), of("10.0.0.1"));
    let by_list = [(HashOn::Header(X_FORWARDED_FOR.into()), false)];
    for list in ["1.1.1.1", "1.1.1.1, 10.0.0.1"] {
        assert_eq!(key(&by_list, &[(X_FORWARDED_FOR, list)], ""), of("1.1.1.1"));
    }
    assert_eq!(of("::ffff:9.9.9.9"), of("9.9.9.9"));
    assert_eq!(of("9.9.9.9"), Some(hash(b"9.9.9.9", 0)));
    assert_ne!(of("2001:db8:1234:5678:9abc:def0:1234:5678"), of("9.9.9.9"));
}
