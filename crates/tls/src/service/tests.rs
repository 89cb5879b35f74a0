//! Handshakes between service certificates, in memory.

use std::sync::Arc;

use proptest::prelude::*;

use super::testing::{TRUST_DOMAIN, TestCa};
use super::*;
use crate::clock::now;
use crate::{Session, TlsError, TlsErrorKind};

fn web() -> ServiceId {
    ServiceId::service("default", "web")
}

fn api() -> ServiceId {
    ServiceId::service("shop", "api")
}

fn transfer(from: &mut Session, to: &mut Session) -> Result<(), TlsError> {
    let mut records = Vec::new();
    while from.has_records() {
        from.write_records(&mut records).unwrap();
    }
    to.open(&records, |_| {})
}

/// Connects `web` to `api`, and returns the client's and the server's view.
fn connect(
    client: &ServiceCertificates,
    server: &ServiceCertificates,
) -> Result<[Authenticated; 2], TlsError> {
    let mut client = client.client(&web(), &api(), "1.api.shop.skein")?;
    let mut server = server.server(&api())?;
    while client.session.is_handshaking() || server.session.is_handshaking() {
        transfer(&mut client.session, &mut server.session)?;
        transfer(&mut server.session, &mut client.session)?;
    }
    assert_eq!(server.session.alpn(), Some(&b"h2"[..]));
    Ok([client, server].map(|side| side.handshake.finish(&side.session).unwrap()))
}

#[test]
fn both_sides_learn_the_service_and_the_node() {
    let ca = TestCa::generate();
    let [client, server] = connect(&ca.node("m1", &[web()]), &ca.node("m2", &[api()])).unwrap();
    assert_eq!((client.peer.id, &*client.peer.node.name), (api(), "m2"));
    assert_eq!((server.peer.id, &*server.peer.node.name), (web(), "m1"));
    assert_eq!(
        server.peer.uri,
        "spiffe://test.skein/ns/default/service/web"
    );
    assert_eq!(server.own_uri, client.peer.uri);
}

#[test]
fn a_certificate_of_another_ca_identity_or_time_is_refused_by_either_side() {
    use TlsErrorKind::{CertificateExpired, CertificateName, CertificateUntrusted, NoCertificate};
    let (ca, other_ca) = (TestCa::generate(), TestCa::generate());
    let good = ca.node("m1", &[web(), api()]);
    let presenting = |ca_of_certificate: &TestCa, uri: &str| {
        let node = ca.node("m2", &[]);
        let (certificate, key) = ca_of_certificate.sign(uri, &Holder::default(), now() + 3600);
        for id in [web(), api()] {
            node.insert(id, &certificate.pem(), &key.serialize_pem())
                .unwrap();
        }
        node
    };
    let expired = ca.node("m2", &[]);
    for id in [web(), api()] {
        ca.issue(&expired, "m2", &id, -10);
    }
    let (login, foreign) = ("spiffe://test.skein/admin/1", api().uri("test.skein2"));
    for (bad, kind) in [
        (
            presenting(&other_ca, &api().uri(TRUST_DOMAIN)),
            CertificateUntrusted,
        ),
        (presenting(&ca, login), CertificateName),
        (presenting(&ca, &foreign), CertificateName),
        (expired, CertificateExpired),
        (ca.node("m2", &[]), NoCertificate),
    ] {
        assert_eq!(connect(&good, &bad).unwrap_err().kind(), kind);
        assert_eq!(connect(&bad, &good).unwrap_err().kind(), kind);
    }
    let error = connect(&good, &presenting(&ca, &web().uri(TRUST_DOMAIN))).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the peer's certificate is for web, not shop/api"
    );

    let (certificate, _) = ca.sign(&web().uri(TRUST_DOMAIN), &Holder::default(), now() + 10);
    let trust = ca.trust(Arc::new(|_| Ok(())));
    let verify = |now| trust.verify(certificate.der(), &[], webpki::KeyUsage::client_auth(), now);
    assert_eq!(verify(now() + 20).unwrap_err().kind(), CertificateExpired);
}

#[test]
fn a_connection_is_outdated_by_expiry_renewal_and_rotation() {
    let ca = TestCa::generate();
    let (client, server) = (ca.node("m1", &[web()]), ca.node("m2", &[]));
    ca.issue(&server, "m2", &api(), 600);
    let [outgoing, incoming] = connect(&client, &server).unwrap();
    ca.issue(&client, "m1", &ServiceId::Edge, 600);
    assert_eq!(client.check(&outgoing, now()), ConnectionState::Valid);
    assert_eq!(
        client.check(&outgoing, now() + 601),
        ConnectionState::Outdated
    );

    ca.issue(&server, "m2", &api(), 600);
    assert_ne!(server.version(), incoming.version);
    assert_eq!(server.check(&incoming, now()), ConnectionState::Outdated);
    client.set_trust(TestCa::generate().trust(Arc::new(|_| Ok(()))));
    assert_eq!(client.check(&outgoing, now()), ConnectionState::Outdated);
}

#[tokio::test]
async fn a_revocation_ends_connections_and_refuses_new_ones() {
    let ca = TestCa::generate();
    let (client, server) = (ca.node("m1", &[web()]), ca.node("m2", &[api()]));
    let [outgoing, incoming] = connect(&client, &server).unwrap();
    let revoke = async {
        server.set_trust(ca.trust(Arc::new(|peer| Err(format!("{} left", peer.node.name)))));
    };
    tokio::join!(server.changed(incoming.version), revoke);
    let revoked = ConnectionState::Revoked("m1 left".to_owned());
    assert_eq!(server.check(&incoming, now()), revoked);
    assert_eq!(
        connect(&client, &server).unwrap_err().to_string(),
        "m1 left"
    );

    client.remove(&web());
    assert!(matches!(
        client.check(&outgoing, now()),
        ConnectionState::Revoked(_)
    ));
}

#[test]
fn an_id_has_exactly_one_spelling() {
    for id in [web(), api(), ServiceId::Edge] {
        assert_eq!(ServiceId::from_uri(&id.uri("a.b"), "a.b"), Some(id));
    }
    for path in [
        "/edge/",
        ".c/edge",
        "/ns//service/a",
        "/ns/a/service/b/service/c",
        "/ns/a/service/%62",
        "/ns/../service/b",
        "/agent/00000000000000ab",
    ] {
        assert_eq!(
            ServiceId::from_uri(&format!("spiffe://a.b{path}"), "a.b"),
            None,
            "{path}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn any_labels_survive_the_certificate(
        id: u64,
        config_revision: u64,
        labels in prop::collection::btree_map("[a=&%é ]{0,4}", "[a=&%é ]{0,4}", 0..4),
    ) {
        let holder = Holder { id, name: "m1".to_owned(), labels, config_revision };
        let (certificate, _) = TestCa::generate().sign("spiffe://a/edge", &holder, now());
        prop_assert_eq!(Holder::of(certificate.der()), Some(holder));
    }
}
