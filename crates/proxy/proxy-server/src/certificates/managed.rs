//! The certificates of `tls: auto` and `tls: internal`, and the pending ACME challenges.
//!
//! They are not config: the node replaces them at any time, and the next handshake uses them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use proxy_config::compiled::{CertificateId, ChallengeType, Listener};
use tls::{ChallengeContext, LoadError, PemSource, ServerCertificate};

/// The path of an HTTP-01 challenge, up to its token (RFC 8555, 8.3).
pub(crate) const HTTP_CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// An ACME challenge that the CA may validate through this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Challenge {
    /// How the CA validates it.
    pub kind: ChallengeType,
    /// The DNS name, in lower case.
    pub host: String,
    /// The CA's token.
    pub token: String,
    /// The token with the account key's thumbprint (RFC 8555, 8.1).
    pub key_authorization: String,
}

/// A handle to the proxy's managed certificates and challenges. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ManagedCertificates(Arc<RwLock<State>>);

/// Keys are parsed and generated before the lock is taken, so workers never wait for that.
#[derive(Debug, Default)]
struct State {
    /// By host, then by issuer.
    certificates: HashMap<Arc<str>, BTreeMap<Arc<str>, ServerCertificate>>,
    /// By token.
    http_challenges: HashMap<String, Challenge>,
    /// By host.
    tls_challenges: HashMap<String, TlsChallenge>,
}

#[derive(Debug, Clone)]
struct TlsChallenge {
    key_authorization: String,
    context: ChallengeContext,
}

impl ManagedCertificates {
    /// Adds or replaces a certificate. Established connections are not affected.
    ///
    /// # Errors
    /// The chain or the key is unusable. The previous certificate, if any, stays active.
    pub fn insert(
        &self,
        id: CertificateId,
        chain_pem: &str,
        key_pem: &str,
    ) -> Result<(), LoadError> {
        let name = format!("the managed certificate of {}", id.host);
        let certificate = ServerCertificate::load(
            &PemSource::inline("certificate_chain", &name, chain_pem),
            &PemSource::inline("private_key", &name, key_pem),
        )?;
        let mut state = self.write();
        let by_issuer = state.certificates.entry(id.host).or_default();
        by_issuer.insert(id.issuer, certificate);
        Ok(())
    }

    /// Removes a certificate, if it is present.
    pub fn remove(&self, id: &CertificateId) {
        let mut state = self.write();
        if let Some(by_issuer) = state.certificates.get_mut(&id.host) {
            by_issuer.remove(&id.issuer);
            if by_issuer.is_empty() {
                state.certificates.remove(&id.host);
            }
        }
    }

    /// Replaces all challenges.
    pub fn set_challenges(&self, challenges: impl IntoIterator<Item = Challenge>) {
        let (mut http, mut tls) = (HashMap::new(), HashMap::new());
        for challenge in challenges {
            match challenge.kind {
                ChallengeType::Http01 => drop(http.insert(challenge.token.clone(), challenge)),
                ChallengeType::TlsAlpn01 => match self.prepare(&challenge) {
                    Ok(prepared) => drop(tls.insert(challenge.host, prepared)),
                    Err(error) => tracing::error!(%error, "failed to prepare an ACME challenge"),
                },
            }
        }
        let mut state = self.write();
        state.http_challenges = http;
        state.tls_challenges = tls;
    }

    /// Makes the certificate of a TLS-ALPN-01 challenge, unless it exists already.
    fn prepare(&self, challenge: &Challenge) -> Result<TlsChallenge, LoadError> {
        let known = self.read().tls_challenges.get(&challenge.host).cloned();
        match known.filter(|known| known.key_authorization == challenge.key_authorization) {
            Some(known) => Ok(known),
            None => Ok(TlsChallenge {
                key_authorization: challenge.key_authorization.clone(),
                context: ChallengeContext::new(&challenge.host, &challenge.key_authorization)?,
            }),
        }
    }

    /// The listener's certificate for a server name: the exact one, or else a wildcard, which
    /// matches one label (RFC 6125, 6.4.3).
    pub(crate) fn for_name(&self, listener: &Listener, name: &str) -> Option<ServerCertificate> {
        self.get(listener, name).or_else(|| {
            let (_, parent) = name.split_once('.')?;
            self.get(listener, &format!("*.{parent}"))
        })
    }

    /// The listener's certificate for a client without SNI that connected to `local`. Clients send
    /// no SNI for an IP address (RFC 6066, 3).
    pub(crate) fn for_address(
        &self,
        listener: &Listener,
        local: IpAddr,
    ) -> Option<ServerCertificate> {
        let is_strict = listener.tls.as_ref()?.strict_sni;
        self.get(listener, &local.to_string())
            .filter(|_| !is_strict)
    }

    /// A listener never reveals the certificates of another listener's virtual hosts.
    fn get(&self, listener: &Listener, host: &str) -> Option<ServerCertificate> {
        let issuer = listener.issuer()?;
        if !listener.needs_certificate(&issuer.id, host) {
            return None;
        }
        let state = self.read();
        let by_issuer = state.certificates.get(host)?;
        if let Some(own) = by_issuer.get(&issuer.id) {
            return Some(own.clone());
        }
        // The ACME directory has changed, and the new CA has not issued a certificate yet.
        let others = by_issuer
            .iter()
            .filter(|(id, _)| issuer.can_fall_back_to(id));
        let unexpired = others.filter_map(|(_, it)| Some((it.valid_until()?, it)));
        let (_, latest) = unexpired.max_by_key(|(not_after, _)| *not_after)?;
        Some(latest.clone())
    }

    /// The key authorization of a pending HTTP-01 challenge.
    pub(crate) fn http_challenge(&self, host: &str, token: &str) -> Option<Bytes> {
        let state = self.read();
        let challenge = state.http_challenges.get(token)?;
        (challenge.host == host).then(|| challenge.key_authorization.clone().into())
    }

    /// The context of a pending TLS-ALPN-01 challenge.
    pub(crate) fn tls_challenge(&self, host: &str) -> Option<ChallengeContext> {
        Some(self.read().tls_challenges.get(host)?.context.clone())
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.0.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.0.write()
    }
}
