//! Verifies certificates against trusted CAs and expected subject alternative names.
//!
//! rustls checks chains, validity periods and signatures. This module adds the name lists, and
//! accepts a self-signed CA certificate as a leaf if it is itself trusted.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use webpki::EndEntityCert;

use crate::provider::provider;
use crate::source::{LoadError, PemSource};
use crate::x509::validity::Validity;

/// The remedy for an unusable CA bundle.
pub(crate) const CA_HINT: &str =
    "use a PEM bundle of CA certificates (-----BEGIN CERTIFICATE-----)";

/// A certificate must have one of these names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExpectedNames(Box<[ExpectedName]>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum ExpectedName {
    /// A host name or IP address, which a wildcard in the certificate may match.
    Host(ServerName<'static>),
    Uri(Box<str>),
    /// Any URI with this prefix.
    UriPrefix(Box<str>),
}

impl ExpectedNames {
    /// An empty list, which accepts any name.
    pub(crate) fn any() -> Self {
        Self(Box::default())
    }

    /// Parses host names, IP addresses and URIs; a URI may end with `*`. Anything else never
    /// matches.
    pub(crate) fn new(names: &[Box<str>]) -> Self {
        let name = |name: &str| match name.strip_suffix('*') {
            Some(prefix) if name.contains("://") => ExpectedName::UriPrefix(prefix.into()),
            _ => match ServerName::try_from(name) {
                Ok(host) if !name.contains("://") => ExpectedName::Host(host.to_owned()),
                _ => ExpectedName::Uri(name.into()),
            },
        };
        Self(names.iter().map(|text| name(text)).collect())
    }

    /// Checks that the certificate has one of the names.
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        let bad = |_| Error::InvalidCertificate(CertificateError::BadEncoding);
        let parsed = ParsedCertificate::try_from(certificate)?;
        let uris: Vec<_> = EndEntityCert::try_from(certificate)
            .map_err(bad)?
            .valid_uri_names()
            .collect();
        let has = |expected: &ExpectedName| match expected {
            ExpectedName::Host(host) => verify_server_name(&parsed, host).is_ok(),
            ExpectedName::Uri(uri) => uris.contains(&&**uri),
            ExpectedName::UriPrefix(prefix) => uris.iter().any(|uri| uri.starts_with(&**prefix)),
        };
        if self.0.iter().any(has) {
            Ok(())
        } else {
            Err(Error::InvalidCertificate(CertificateError::NotValidForName))
        }
    }
}

/// Passes on the result of chain verification, except that a trusted CA certificate is also
/// accepted as a leaf.
///
/// `openssl req -x509` creates CA certificates, and one is often used both as a server's
/// certificate and as its clients' trust root. webpki rejects a CA as a leaf, but only after
/// checking the validity period. Accepting it is safe because the holder of a trusted CA's key
/// could sign any certificate, unless the CA has name constraints.
fn accept_trusted_self_signed(
    chain: Result<(), Error>,
    leaf: &CertificateDer<'_>,
    roots: &RootCertStore,
) -> Result<(), Error> {
    let is_ca = |error: &Error| match error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => {
            cause.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity)
        }
        _ => false,
    };
    let is_trusted = || {
        let anchor = webpki::anchor_from_trusted_cert(leaf);
        anchor
            .is_ok_and(|anchor| anchor.name_constraints.is_none() && roots.roots.contains(&anchor))
    };
    chain.or_else(|error| {
        if is_ca(&error) && is_trusted() {
            Ok(())
        } else {
            Err(error)
        }
    })
}

/// The signature methods that the verifiers share, delegated to rustls.
macro_rules! signatures_as_usual {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, certificate, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

pub(crate) use signatures_as_usual;

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    chain: Arc<dyn ClientCertVerifier>,
    roots: Arc<RootCertStore>,
    expected: ExpectedNames,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(crate) fn new(
        file: &PemSource,
        roots: Arc<RootCertStore>,
        expected: ExpectedNames,
        optional: bool,
    ) -> Result<Self, LoadError> {
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let builder = if optional {
            builder.allow_unauthenticated()
        } else {
            builder
        };
        let chain = builder.build();
        let chain = chain.map_err(|error| file.error(error, CA_HINT))?;
        Ok(Self {
            chain,
            roots,
            expected,
            algorithms: provider().signature_verification_algorithms,
        })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.chain.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = self.chain.verify_client_cert(leaf, intermediates, now);
        accept_trusted_self_signed(chain.map(drop), leaf, &self.roots)?;
        self.expected.check(leaf)?;
        Ok(ClientCertVerified::assertion())
    }

    signatures_as_usual!();
}

/// Verifies server certificates.
pub(crate) struct ServerVerifier {
    roots: Arc<RootCertStore>,
    /// If empty, the certificate must match the server name.
    expected: ExpectedNames,
    algorithms: WebPkiSupportedAlgorithms,
    first_expiry: Option<Arc<AtomicU64>>,
}

impl fmt::Debug for ServerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Servers({:?})", self.expected)
    }
}

impl ServerVerifier {
    pub(crate) fn new(roots: Arc<RootCertStore>, expected: ExpectedNames) -> Self {
        Self {
            roots,
            expected,
            algorithms: provider().signature_verification_algorithms,
            first_expiry: None,
        }
    }

    /// Lowers `first_expiry` to the Unix time at which each accepted chain expires.
    pub(crate) fn reporting_to(mut self, first_expiry: Arc<AtomicU64>) -> Self {
        self.first_expiry = Some(first_expiry);
        self
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = self.algorithms.all;
        let roots = &*self.roots;
        let chain = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            roots,
            intermediates,
            now,
            algorithms,
        );
        accept_trusted_self_signed(chain, leaf, roots)?;
        if self.expected.0.is_empty() {
            verify_server_name(&parsed, name)?;
        } else {
            self.expected.check(leaf)?;
        }
        if let Some(first_expiry) = &self.first_expiry {
            let issuers = intermediates.iter().filter_map(|it| Validity::of(it));
            let ends = issuers.chain(Validity::of(leaf)).map(|it| it.not_after);
            // A server may send expired certificates that its chain does not need.
            let end = ends.filter(|end| *end >= now.as_secs()).min();
            first_expiry.fetch_min(end.unwrap_or(0), Ordering::Relaxed);
        }
        Ok(ServerCertVerified::assertion())
    }

    signatures_as_usual!();
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, GeneralSubtree, IsCa, KeyPair, NameConstraints,
        date_time_ymd,
    };

    use super::*;

    /// A self-signed CA certificate, as `openssl req -x509` creates it.
    fn self_signed_ca() -> CertificateDer<'static> {
        let mut parameters = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.not_after = date_time_ymd(2030, 1, 1);
        let key = KeyPair::generate().unwrap();
        parameters.self_signed(&key).unwrap().into()
    }

    fn year(year: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_556_952 + 86_400))
    }

    #[test]
    fn a_name_constrained_ca_is_not_accepted_as_a_leaf() {
        let key = KeyPair::generate().unwrap();
        let [trusted, forged] = ["partner.example", "admin.example"].map(|name| {
            let mut parameters = CertificateParams::new(vec![name.to_owned()]).unwrap();
            parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            parameters.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("partner.example".into())],
                excluded_subtrees: Vec::new(),
            });
            CertificateDer::from(parameters.self_signed(&key).unwrap())
        });
        let mut roots = RootCertStore::empty();
        roots.add(trusted).unwrap();
        let servers = ServerVerifier::new(Arc::new(roots), ExpectedNames::any());
        let name = ServerName::try_from("admin.example").unwrap();
        let verified = servers.verify_server_cert(&forged, &[], &name, &[], year(2026));
        verified.unwrap_err();
    }

    #[test]
    fn a_trusted_self_signed_ca_is_accepted_as_a_leaf() {
        let (leaf, other) = (self_signed_ca(), self_signed_ca());
        let mut roots = RootCertStore::empty();
        roots.add(leaf.clone()).unwrap();
        let roots = Arc::new(roots);

        let servers = ServerVerifier::new(Arc::clone(&roots), ExpectedNames::any());
        let serves = |leaf, name, now| {
            let name = ServerName::try_from(name).unwrap();
            let verified = servers.verify_server_cert(leaf, &[], &name, &[], now);
            verified.map(drop)
        };
        assert_eq!(serves(&leaf, "a.example", year(2026)), Ok(()));
        serves(&leaf, "b.example", year(2026)).unwrap_err();
        serves(&leaf, "a.example", year(2031)).unwrap_err();
        serves(&other, "a.example", year(2026)).unwrap_err();

        let file = PemSource::inline("client_ca", "a test", "");
        let clients = |names: &[Box<str>]| {
            let expected = ExpectedNames::new(names);
            ClientVerifier::new(&file, Arc::clone(&roots), expected, false).unwrap()
        };
        let calls = |clients: &ClientVerifier, leaf, now| {
            let verified = clients.verify_client_cert(leaf, &[], now);
            verified.map(drop)
        };
        let any = clients(&[]);
        assert_eq!(calls(&any, &leaf, year(2026)), Ok(()));
        calls(&any, &leaf, year(2031)).unwrap_err();
        calls(&any, &other, year(2026)).unwrap_err();
        calls(&clients(&["b.example".into()]), &leaf, year(2026)).unwrap_err();
    }
}
