//! Tests of the CA's certificates and of root rotation.

use std::collections::BTreeSet;

use super::*;
use crate::testing::{NOW, TestCa, identity};

const DAY: u64 = 24 * 3600;

#[test]
fn certificates_are_svids_with_hosts_only_for_nodes() {
    let ca = TestCa::new();
    for (role, names) in [(Role::Server, 7), (Role::Agent, 6), (Role::Viewer, 1)] {
        let credentials = ca.enroll(7, role);
        let certificate = &credentials.certificate;
        assert_eq!(certificate.spiffe_id(), Some(&credentials.spiffe_id()));
        assert!(certificate.is_signed_by(ca.record.active_root()));
        assert!(!certificate.is_signed_by(TestCa::new().record.active_root()));
        assert_eq!(
            (certificate.not_before(), certificate.not_after()),
            (NOW - 300, NOW + DAY)
        );

        let der = pem::parse(certificate.pem()).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(der.contents()).unwrap();
        assert!(!parsed.is_ca() && parsed.subject().iter_common_name().next().is_none());
        let usage = parsed.key_usage().unwrap().unwrap();
        assert!(usage.critical && usage.value.digital_signature() && !usage.value.key_cert_sign());
        let alternative = parsed.subject_alternative_name().unwrap().unwrap();
        assert_eq!(alternative.value.general_names.len(), names);
    }
}

#[test]
fn only_a_server_gets_its_name_and_only_as_a_host_name() {
    let ca = TestCa::new();
    let added = |role, name: &str| {
        let mut record = identity(1, role, &KeyPair::generate());
        (record.name, record.hosts) = (name.parse().unwrap(), Vec::new());
        let certificate = ca.record.issue(&ca.keys, record.subject(), NOW).unwrap();
        let der = pem::parse(certificate.pem()).unwrap();
        let (_, parsed) = x509_parser::parse_x509_certificate(der.contents()).unwrap();
        let alternative = parsed.subject_alternative_name().unwrap().unwrap();
        let names = alternative.value.general_names.iter();
        let names = Vec::from_iter(names.map(ToString::to_string));
        // Besides the SPIFFE id and the three names of loopback.
        (names.len() - 4, names.join(" "))
    };
    for (name, certified) in [("m1", "m1"), ("M1.Example.", "m1.example")] {
        let (count, names) = added(Role::Server, name);
        assert!(
            count == 1 && names.contains(&format!("DNSName({certified})")),
            "{names}"
        );
        assert_eq!(added(Role::Agent, name).0, 0);
    }
    for name in ["10.0.0.1", "7", "a..b", "localhost"] {
        assert_eq!(added(Role::Server, name).0, 0, "{name}");
    }
}

#[test]
fn invalid_hosts_and_lifetimes_are_rejected() {
    let ca = TestCa::new();
    let mut record = identity(1, Role::Agent, &KeyPair::generate());
    for host in ["*.example.com", "", "a b"] {
        record.hosts = vec![host.to_owned()];
        let issued = ca.record.issue(&ca.keys, record.subject(), NOW);
        assert!(matches!(issued, Err(CaError::Host(_))), "{host}");
    }
    for seconds in [0, 9, 366 * DAY] {
        let created =
            CaRecord::generate(TrustDomain::generate(), Duration::from_secs(seconds), NOW);
        assert!(matches!(created, Err(CaError::CertificateTtl)));
    }
}

#[test]
fn renewals_are_spread_around_half_of_the_lifetime() {
    let ca = TestCa::new();
    let credentials = ca.enroll(1, Role::Agent);
    let ages: BTreeSet<_> = (0..20)
        .map(|_| ca.renew(&credentials, NOW).renew_at() - NOW)
        .collect();
    assert!(ages.len() > 1);
    assert!(
        ages.iter()
            .all(|age| (DAY * 45 / 100..=DAY * 55 / 100).contains(age))
    );
    let due = [NOW - 301, NOW - 300, NOW, NOW + DAY].map(|now| credentials.needs_renewal(now));
    assert_eq!(due, [true, false, false, true]);
}

#[test]
fn servers_one_stage_apart_trust_each_other_and_the_history_stays_linked() {
    let mut ca = TestCa::new();
    let credentials = ca.enroll(1, Role::Server);
    let trusts =
        |record: &CaRecord, leaf: &Certificate| record.roots().any(|root| leaf.is_signed_by(root));
    for _ in 0..3 * (HISTORY_MAX + 1) {
        let (before, issued_before) = (ca.record.clone(), ca.renew(&credentials, NOW));
        ca.advance(NOW);
        assert!(trusts(&ca.record, &issued_before));
        assert!(trusts(&before, &ca.renew(&credentials, NOW)));
    }
    assert!(!trusts(&ca.record, &credentials.certificate));
    assert_eq!((ca.record.roots().count(), ca.keys.0.len()), (1, 1));
    let history = ca.record.history();
    assert_eq!(history.len(), HISTORY_MAX);
    assert!(
        history
            .windows(2)
            .all(|pair| pair[1].is_signed_by(&pair[0]))
    );
    assert_eq!(
        history[HISTORY_MAX - 1].fingerprint(),
        ca.record.active_root().fingerprint()
    );
}

#[test]
fn a_root_is_replaced_years_before_it_expires() {
    let mut ca = TestCa::new();
    assert!(!ca.record.is_due(NOW + 4 * 365 * DAY));
    let start = NOW + 6 * 365 * DAY;
    for now in [start, start + 3, start + 3 + DAY] {
        assert!(now == start || !ca.record.is_due(now - 1));
        assert!(ca.record.is_due(now));
        ca.advance(now);
    }
    assert!(!ca.record.is_due(start + 365 * DAY));
    assert_eq!(ca.record.rotation().generation(), 2);
}

#[test]
fn a_root_from_a_clock_that_was_ahead_is_replaced_within_seconds() {
    for stages_before_correction in 1..=3 {
        let mut ca = TestCa::new();
        for _ in 0..stages_before_correction {
            ca.advance(NOW + 6 * 365 * DAY);
        }
        for now in NOW..NOW + 20 {
            if ca.record.is_due(now) {
                ca.advance(now);
            }
        }
        assert_eq!(ca.record.rotation().generation(), 3);
        assert!(ca.record.active_root().is_valid_at(NOW + 20));
    }
}
