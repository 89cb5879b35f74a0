//! The trust anchor: a root whose key is kept to sign every later root, so that applications need
//! only one CA file.
//!
//! Nodes and logins do not trust it once it is retired, because removed servers have its key.

use serde::{Deserialize, Serialize};

use crate::ca::{CaError, CaKeys, CaRecord, template};
use crate::certificate::Certificate;
use crate::key::KeyPair;

/// The public state of the anchor. It is not part of the CA's record, which a leader of version 0.2
/// would rewrite without it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnchorRecord {
    /// What applications trust.
    pub certificate: Certificate,
    /// The generation of the root that is to become the anchor, if that was requested.
    pub successor: Option<u64>,
    /// The anchor's signature of each later root in the CA's history, oldest first.
    links: Vec<Certificate>,
}

impl AnchorRecord {
    /// Makes the active root the anchor, and returns its key too.
    pub fn of_active_root(ca: &CaRecord, keys: &CaKeys) -> Result<(Self, KeyPair), CaError> {
        let record = Self {
            certificate: ca.active.clone(),
            successor: None,
            links: Vec::new(),
        };
        Ok((record, keys.get(ca.active.fingerprint())?.clone()))
    }

    /// Whether the active root should take over: on request, or because only it is valid.
    pub fn is_superseded(&self, ca: &CaRecord, now: u64) -> bool {
        let is_requested = self
            .successor
            .is_some_and(|it| ca.rotation.generation() >= it);
        is_requested || (!self.certificate.is_valid_at(now) && ca.active.is_valid_at(now))
    }

    /// Whether it has signed every later root.
    pub fn is_linked(&self, ca: &CaRecord) -> bool {
        let signed = self.links.iter().map(Certificate::fingerprint);
        signed.eq(self.later_roots(ca).iter().map(Certificate::fingerprint))
    }

    /// Signs the later roots with the anchor's `key`.
    pub fn link(&mut self, ca: &CaRecord, key: &KeyPair, now: u64) -> Result<(), CaError> {
        let sign =
            |root: &Certificate| template::sign_root(&ca.trust_domain, root.public_key(), key, now);
        self.links = self
            .later_roots(ca)
            .iter()
            .map(sign)
            .collect::<Result<_, _>>()?;
        Ok(())
    }

    fn later_roots<'a>(&self, ca: &'a CaRecord) -> &'a [Certificate] {
        let is_own = |root: &Certificate| root.fingerprint() == self.certificate.fingerprint();
        &ca.history[ca.history.iter().position(is_own).map_or(0, |own| own + 1)..]
    }

    pub(crate) fn to_pem(&self) -> String {
        let all = std::iter::once(&self.certificate).chain(&self.links);
        all.map(Certificate::pem).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tls::{Acceptor, Anchor, Dialer, PemSource, ServerStream, TlsFiles};
    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::clock::unix_now;
    use crate::credentials::Credentials;
    use crate::id::Role;
    use crate::testing::TestCa;

    async fn verifies(client: &Dialer, server: &Credentials) -> bool {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!("https://{}", listener.local_addr().unwrap());
        let port = Acceptor::for_clients(server.to_tls().unwrap(), None);
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            ServerStream::accept(stream, &port, || ()).read_u8().await
        });
        client.clone().dial(uri.parse().unwrap()).await.is_ok()
    }

    fn application(root: &Certificate) -> Dialer {
        let trusted_ca = Some(PemSource::inline("ca", "test", root.pem()));
        Dialer::tls(TlsFiles {
            identity: None,
            trusted_ca,
        })
        .unwrap()
    }

    #[tokio::test]
    async fn applications_and_tokens_verify_by_the_anchor_after_any_number_of_rotations() {
        let (mut ca, now) = (TestCa::new(), unix_now());
        let (mut anchor, key) = AnchorRecord::of_active_root(&ca.record, &ca.keys).unwrap();
        let pin = Anchor::Fingerprint(anchor.certificate.fingerprint().0);
        let token = Dialer::enrollment(pin, Arc::new(|_| Ok(()))).unwrap();
        let (mut server, mut roots) = (ca.enroll(1, Role::Server), Vec::new());
        server.certificate = ca.renew(&server, now);
        let removed = server.clone();
        for rotation in 1..=20 {
            roots.push(ca.record.active_root().clone());
            for _ in 0..3 {
                ca.advance(now);
                if !anchor.is_linked(&ca.record) {
                    anchor.link(&ca.record, &key, now).unwrap();
                }
                server.trust = ca.trust();
                server.trust.anchor = Some(anchor.clone());
                assert!(
                    verifies(&application(&anchor.certificate), &server).await,
                    "{rotation}"
                );
                server.certificate = ca.renew(&server, now);
            }
            assert!(verifies(&token, &server).await, "{rotation}");
            let recent = &roots[roots.len().saturating_sub(4)];
            assert!(verifies(&application(recent), &server).await, "{rotation}");
        }
        assert!(!verifies(&application(&roots[1]), &server).await);
        assert!(!verifies(&server.dialer().unwrap(), &removed).await);
    }
}
