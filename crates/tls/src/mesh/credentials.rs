//! The certificate, key and roots of one identity in a mesh, which can be replaced while in use.
//!
//! New handshakes use the active credentials; established connections keep theirs. The certificate
//! may have expired, so that a node that was off for long can start and then renew it.

use std::fmt;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, version};

use crate::load::material::{CertificatePem, certified_key};
use crate::load::pem_contents::certificates;
use crate::mesh::chain::{CA_CERTIFICATES_MAX, Roots, cross_certificates, link_after, link_beside};
use crate::mesh::peer::{KeyHash, ServerCheck};
use crate::mesh::verifier::{Dates, MeshServerVerifier};
use crate::provider::provider;
use crate::source::{LoadError, PemSource};

/// The server name (SNI) by which a client asks for the mesh certificate and the CA's whole
/// history. It is never resolved.
pub(crate) const MESH_SERVER_NAME: &str = "mesh.skein.internal";

/// The most cross-certificates that other clients get. They work with a `ca.pem` that is this many
/// rotations old, and with the trust anchor.
const CROSS_CERTIFICATES_MAX: usize = 4;

const REMEDY: &str = "join the mesh or log in again";

/// The parts of [`MeshCredentials`], in PEM.
#[derive(Clone, Copy)]
pub struct MeshMaterial<'a> {
    /// The identity's certificate. Any further certificates are ignored.
    pub certificate: &'a str,
    /// Its private key.
    pub key: &'a str,
    /// The trusted roots.
    pub roots: &'a str,
    /// One CA certificate for each root, oldest first, and each signed by the key of the one before
    /// it. May be empty.
    pub history: &'a str,
}

/// What a client without a valid certificate knows of its mesh's CA. The root may since have been
/// replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Anchor {
    /// The key of a root.
    Fingerprint(KeyHash),
    /// Root certificates, in PEM.
    Roots(String),
}

/// The credentials that an identity uses on its ports and for its outgoing connections.
pub struct MeshCredentials(RwLock<Arc<Active>>);

/// One version of the credentials.
pub(crate) struct Active {
    pub(crate) roots: Arc<Roots>,
    /// The certificate with the roots and their history.
    pub(crate) for_mesh: Arc<SingleCertAndKey>,
    /// The certificate with an ordinary chain.
    pub(crate) for_others: Arc<SingleCertAndKey>,
    expires: u64,
}

impl MeshCredentials {
    /// Parses `material`, without checking any dates.
    ///
    /// # Errors
    /// [`LoadError`] names the part that is malformed, and never quotes it.
    pub fn new(material: MeshMaterial<'_>) -> Result<Arc<Self>, LoadError> {
        Self::with_anchor(material, "")
    }

    /// Like [`MeshCredentials::new`], with chains that also lead to a trust anchor, which this side
    /// does not trust. `anchor` is its certificate, followed by those that it has signed for the
    /// later roots.
    ///
    /// # Errors
    /// As for [`MeshCredentials::new`].
    pub fn with_anchor(material: MeshMaterial<'_>, anchor: &str) -> Result<Arc<Self>, LoadError> {
        let active = Arc::new(Active::parse(material, anchor)?);
        Ok(Arc::new(Self(RwLock::new(active))))
    }

    /// Uses `material` for all later handshakes.
    ///
    /// # Errors
    /// As for [`MeshCredentials::new`]. The previous credentials then remain active.
    pub fn replace(&self, material: MeshMaterial<'_>) -> Result<(), LoadError> {
        self.replace_with_anchor(material, "")
    }

    /// Like [`MeshCredentials::replace`], with `anchor` as in [`MeshCredentials::with_anchor`].
    ///
    /// # Errors
    /// As for [`MeshCredentials::replace`].
    pub fn replace_with_anchor(
        &self,
        material: MeshMaterial<'_>,
        anchor: &str,
    ) -> Result<(), LoadError> {
        let active = Arc::new(Active::parse(material, anchor)?);
        *self.0.write() = active;
        Ok(())
    }

    /// When the certificate expires, in seconds since the Unix epoch.
    pub fn expires(&self) -> u64 {
        self.active().expires
    }

    pub(crate) fn active(&self) -> Arc<Active> {
        Arc::clone(&self.0.read())
    }

    /// The config for one connection to a server.
    pub(crate) fn client_config(&self, check: ServerCheck) -> ClientConfig {
        let active = self.active();
        let verifier = MeshServerVerifier::new(Arc::clone(&active.roots), Dates::Enforced, check);
        client_config(verifier, Some(Arc::clone(&active.for_mesh)))
    }
}

impl fmt::Debug for MeshCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MeshCredentials(expires {})", self.expires())
    }
}

impl Anchor {
    /// The config for connections that present no certificate and ignore the clock.
    pub(crate) fn client_config(&self, check: ServerCheck) -> Result<ClientConfig, LoadError> {
        let roots = match self {
            Self::Fingerprint(key) => Roots::fingerprint(*key),
            Self::Roots(pem) => roots(parse_cas("roots", pem)?)?,
        };
        let verifier = MeshServerVerifier::new(Arc::new(roots), Dates::Ignored, check);
        Ok(client_config(verifier, None))
    }
}

impl Active {
    fn parse(material: MeshMaterial<'_>, anchor: &str) -> Result<Self, LoadError> {
        let (pair, validity) = certified_key(CertificatePem {
            chain_source: &source("certificate"),
            key_source: &source("key"),
            chain: material.certificate.as_bytes(),
            key: material.key.as_bytes(),
        })?;
        let trusted = parse_cas("roots", material.roots)?;
        let optional = |part, pem: &str| match pem.trim() {
            "" => Ok(Vec::new()),
            _ => parse_cas(part, pem),
        };
        let history = optional("history", material.history)?;
        let anchor = optional("anchor", anchor)?;
        let links = anchor.get(1..).unwrap_or_default();
        let leaf = &pair.cert[0];
        let resolver = |cas: Vec<&CertificateDer<'static>>| {
            let chain = [leaf].into_iter().chain(cas).cloned().collect();
            let key = CertifiedKey::new(chain, Arc::clone(&pair.key));
            Arc::new(SingleCertAndKey::from(key))
        };
        let newest_first = history.iter().rev().filter(|ca| !trusted.contains(ca));
        let oldest_link = history
            .first()
            .and_then(|oldest| link_beside(oldest, links));
        let to_anchor = oldest_link.into_iter().flat_map(|link| [link, &anchor[0]]);
        let all = trusted.iter().chain(newest_first).chain(to_anchor);
        let for_mesh = resolver(all.take(CA_CERTIFICATES_MAX).collect());
        let mut recent = cross_certificates(leaf, &history);
        recent.truncate(CROSS_CERTIFICATES_MAX);
        recent.extend(recent.last().and_then(|last| link_after(last, links)));
        Ok(Self {
            for_mesh,
            for_others: resolver(recent),
            roots: Arc::new(roots(trusted)?),
            expires: validity.not_after,
        })
    }
}

/// Names a part of the credentials in errors.
pub(crate) fn source(part: &'static str) -> PemSource {
    PemSource::inline(part, "mesh credentials", "")
}

pub(crate) fn parse_cas(
    part: &'static str,
    pem: &str,
) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    let entries = certificates(&source(part), pem.as_bytes(), REMEDY)?;
    Ok(entries.into_iter().map(|entry| entry.der).collect())
}

pub(crate) fn roots(certificates: Vec<CertificateDer<'static>>) -> Result<Roots, LoadError> {
    Roots::new(certificates)
        .ok_or_else(|| source("roots").error("a certificate is not that of a CA", REMEDY))
}

fn client_config(
    verifier: MeshServerVerifier,
    certificate: Option<Arc<SingleCertAndKey>>,
) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])
        .expect("the provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match certificate {
        Some(certificate) => builder.with_client_cert_resolver(certificate),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    // Every handshake verifies the certificates again.
    config.resumption = Resumption::disabled();
    config
}
