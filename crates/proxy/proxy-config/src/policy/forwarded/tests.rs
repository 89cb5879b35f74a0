//! Tests of finding the client, and of recognizing forwarded headers.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

/// The client behind the proxies in 10.0.0.0/8; empty if there is none. Each line is one header.
fn client(lines: &[u8], hops: u32) -> String {
    let proxies = NetworkSet::new(&["10.0.0.0/8".parse().unwrap()]);
    let policy = ForwardingPolicy {
        proxies: Some(&proxies),
        hops,
        removes_untrusted: true,
        appends_peer: true,
    };
    let found = policy.client(lines.split(|byte| *byte == b'\n'));
    found.map(|it| it.to_string()).unwrap_or_default()
}

#[test]
fn finds_the_client_by_hops_or_by_ranges() {
    for (lines, hops, expected) in [
        ("", 0, ""),
        ("", 1, ""),
        ("1.1.1.1, 2.2.2.2", 1, "2.2.2.2"),
        ("1.1.1.1\n2.2.2.2", 2, "1.1.1.1"),
        ("1.1.1.1, 2.2.2.2", 3, ""),
        ("evil, 2.2.2.2", 2, ""),
        ("1.1.1.1, 10.0.0.1", 1, "10.0.0.1"),
        ("1.1.1.1, 2.2.2.2, 10.0.0.1\n::ffff:10.0.0.2", 0, "2.2.2.2"),
        ("10.0.0.1, 10.0.0.2", 0, "10.0.0.1"),
        ("1.1.1.1, unknown, 10.0.0.1", 0, ""),
    ] {
        assert_eq!(client(lines.as_bytes(), hops), expected, "{lines}");
    }
}

#[test]
fn parses_addresses_as_load_balancers_write_them() {
    for (list, hops, expected) in [
        ("1.1.1.1:54321", 1, "1.1.1.1"),
        ("[2001:db8::1]:8080", 1, "2001:db8::1"),
        ("[2001:DB8::1]", 1, "2001:db8::1"),
        ("2001:db8::1:8080", 1, "2001:db8::1:8080"),
        ("::ffff:1.1.1.1", 1, "1.1.1.1"),
        ("1.1.1.1:1,2.2.2.2:2", 2, "1.1.1.1"),
        ("1.1.1.1 2.2.2.2", 2, "1.1.1.1"),
        ("1.1.1.1,, 2.2.2.2,", 2, "1.1.1.1"),
        ("1.1.1.1, unknown", 1, ""),
        ("1.1.1.1:99999", 1, ""),
        ("[1.1.1.1]", 1, ""),
    ] {
        assert_eq!(client(list.as_bytes(), hops), expected, "{list}");
    }
}

#[test]
fn recognizes_forwarded_headers_in_any_punctuation() {
    for name in ORIGIN_HEADERS.iter().chain(&["x-forwarded-user"]) {
        for separator in ["-", "_", "."] {
            assert!(is_forwarded_header(&name.replace('-', separator)), "{name}");
        }
    }
    for name in ["", "cookie", "x-forwarder", "x-real-ips", "xxreal-ip"] {
        assert!(!is_forwarded_header(name), "{name}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn what_a_client_sends_never_changes_its_address(
        sent in "(10\\.0\\.0\\.1|1\\.1\\.1\\.1|[, \n:é]){0,8}",
        byte: u8,
        inner in 0..3_u32,
    ) {
        let appended = format!(", 192.0.2.7{}", ", 10.0.0.9".repeat(inner as usize));
        let lines = [sent.as_bytes(), &[byte], appended.as_bytes()].concat();
        prop_assert_eq!(client(&lines, 0), "192.0.2.7");
        prop_assert_eq!(client(&lines, inner + 1), "192.0.2.7");
    }
}
