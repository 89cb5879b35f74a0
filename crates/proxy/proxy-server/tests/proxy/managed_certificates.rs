//! Serving managed certificates, and responding to ACME challenges.

use std::fs::read_to_string;
use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::compiled::{CertificateId, ChallengeType};
use proxy_server::Challenge;
use sha2::{Digest as _, Sha256};
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{DigitallySignedStruct, Error, SignatureScheme};

use crate::harness::{Client, TestProxy};
use crate::pki::{Authority, Pair, connect, presented_certificate, try_connect};

/// One listener, whose virtual host responds with `routed`.
fn site(tls: &str, domains: &str) -> String {
    format!(
        "{{kind: Listener, name: edge, bind: 'EDGE', protocol: http, tls: {tls}}}\n---\n\
         {{kind: VirtualHost, name: site, domains: {domains}, \
         routes: [{{respond: {{status: 200, body: routed}}}}]}}"
    )
}

fn id(issuer: &str, host: &str) -> CertificateId {
    CertificateId {
        issuer: issuer.into(),
        host: host.into(),
    }
}

fn install(proxy: &TestProxy, ca: &Authority, id: CertificateId) -> CertificateDer<'static> {
    let pair = ca.issue("managed", &[&id.host]);
    let [chain, key] = [&pair.certificate, &pair.key].map(|file| read_to_string(file).unwrap());
    let managed = proxy.server.managed_certificates();
    managed.insert(id, &chain, &key).unwrap();
    leaf(&pair)
}

fn leaf(pair: &Pair) -> CertificateDer<'static> {
    pair.read().0.remove(0)
}

async fn served(ca: &Authority, edge: SocketAddr, name: &str) -> Option<CertificateDer<'static>> {
    let stream = try_connect(ca.client(None), edge, name).await.ok()?;
    Some(presented_certificate(&Client::on(stream)))
}

fn challenge(kind: ChallengeType) -> Challenge {
    Challenge {
        kind,
        host: "a.test".into(),
        token: "token".into(),
        key_authorization: "token.thumbprint".into(),
    }
}

#[tokio::test]
async fn certificates_are_served_by_name_and_replaced_without_a_config_change() {
    let ca = Authority::new();
    let mut proxy = TestProxy::start(&site("internal", "[a.test]")).await;
    let edge = proxy.address("edge");
    let ip = edge.ip().to_string();
    let domains = &format!("[a.test, 'b.test:8443', '*.c.test', {ip}]");
    proxy.apply(&site("internal", domains)).await;
    install(&proxy, &ca, id("another-issuer", "a.test"));
    assert_eq!(served(&ca, edge, "a.test").await, None);
    for (host, name) in [
        ("a.test", "A.test"),
        ("b.test", "b.test"),
        ("*.c.test", "x.c.test"),
        (ip.as_str(), ip.as_str()),
    ] {
        let installed = install(&proxy, &ca, id("internal", host));
        assert_eq!(served(&ca, edge, name).await, Some(installed), "{name}");
    }
    install(&proxy, &ca, id("internal", "elsewhere.test"));
    assert_eq!(served(&ca, edge, "elsewhere.test").await, None);

    let mut established = connect(ca.client(None), edge, "a.test").await;
    let renewed = install(&proxy, &ca, id("internal", "a.test"));
    let managed = proxy.server.managed_certificates();
    assert!(managed.insert(id("internal", "a.test"), "", "").is_err());
    assert_eq!(served(&ca, edge, "a.test").await, Some(renewed.clone()));
    established
        .send("GET / HTTP/1.1\r\nhost: a.test\r\n\r\n")
        .await;
    assert_eq!(established.response().await.text(), "routed");
    managed.remove(&id("internal", "b.test"));
    assert_eq!(served(&ca, edge, "b.test").await, None);

    // A listener's own certificate wins for its names only.
    let own = ca.issue("own", &["x.c.test"]);
    let tls = format!("{{issuer: internal, certificates: [{}]}}", own.yaml());
    proxy.apply(&site(&tls, domains)).await;
    assert_eq!(served(&ca, edge, "x.c.test").await, Some(leaf(&own)));
    assert_eq!(served(&ca, edge, "a.test").await, Some(renewed.clone()));

    let expired = ca.issue_expired("expired", &["a.test"]);
    let tls = format!("{{issuer: internal, certificates: [{}]}}", expired.yaml());
    proxy.apply(&site(&tls, domains)).await;
    assert_eq!(served(&ca, edge, "a.test").await, Some(renewed));
}

#[tokio::test]
async fn auto_falls_back_to_another_acme_ca_but_not_to_the_internal_root() {
    let ca = Authority::new();
    let proxy = TestProxy::start(&site("auto", "[a.test]")).await;
    let edge = proxy.address("edge");
    install(&proxy, &ca, id("internal", "a.test"));
    assert_eq!(served(&ca, edge, "a.test").await, None);
    let previous = install(&proxy, &ca, id("previous-ca", "a.test"));
    assert_eq!(served(&ca, edge, "a.test").await, Some(previous));
}

#[tokio::test]
async fn only_a_pending_http_challenge_bypasses_routing() {
    let proxy = TestProxy::start(&site("{issuer: auto, mode: optional}", "['*']")).await;
    let managed = proxy.server.managed_certificates();
    managed.set_challenges([challenge(ChallengeType::Http01)]);
    let mut client = Client::connect(proxy.address("edge")).await;
    let mut request = async |method: &str, host: &str, token: &str| {
        let path = format!("/.well-known/acme-challenge/{token}");
        let head = format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\n\r\n");
        client.send(&head).await;
        client.response().await.text().to_owned()
    };
    assert_eq!(
        request("GET", "A.test:80", "token").await,
        "token.thumbprint"
    );
    assert_eq!(request("GET", "a.test", "other").await, "routed");
    assert_eq!(request("GET", "b.test", "token").await, "routed");
    assert_eq!(request("POST", "a.test", "token").await, "routed");
    managed.set_challenges([]);
    assert_eq!(request("GET", "a.test", "token").await, "routed");
}

#[tokio::test]
async fn a_tls_challenge_needs_no_client_certificate_and_serves_no_request() {
    let ca = Authority::new();
    let clients = format!("client_certificate: {{trusted_ca: {}}}", ca.ca().display());
    let proxy = TestProxy::start(&site(&format!("{{issuer: auto, {clients}}}"), "[a.test]")).await;
    let edge = proxy.address("edge");
    let mut validator = ca.client(None);
    validator.alpn_protocols = vec![b"acme-tls/1".to_vec()];
    (validator.dangerous()).set_certificate_verifier(Arc::new(AcceptAny));
    assert!(
        try_connect(validator.clone(), edge, "a.test")
            .await
            .is_err()
    );

    let managed = proxy.server.managed_certificates();
    managed.set_challenges([challenge(ChallengeType::TlsAlpn01)]);
    let mut client = connect(validator.clone(), edge, "a.test").await;
    let protocol = client.stream.get_ref().1.alpn_protocol();
    assert_eq!(protocol, Some(&b"acme-tls/1"[..]));
    let (certificate, digest) = (
        presented_certificate(&client),
        Sha256::digest("token.thumbprint"),
    );
    assert!(certificate.windows(32).any(|bytes| bytes == &digest[..]));
    assert!(client.is_closed_cleanly().await);

    assert!(
        try_connect(validator.clone(), edge, "b.test")
            .await
            .is_err()
    );
    validator.alpn_protocols = vec![b"h2".to_vec()];
    assert!(try_connect(validator, edge, "a.test").await.is_err());
}

/// Like a CA's validator, which inspects the self-signed certificate after the handshake.
#[derive(Debug)]
struct AcceptAny;

impl ServerCertVerifier for AcceptAny {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
