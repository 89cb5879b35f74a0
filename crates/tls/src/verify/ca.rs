//! Whose certificates are accepted: those of trusted CAs, with one of some names, and trusted ones themselves.
//!
//! Owns the check of names beyond what rustls does by itself. Chains, times and signatures are
//! rustls'.

use std::fmt;
use std::sync::Arc;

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

use crate::load::material::{CA_HINT, provider};
use crate::source::{LoadError, PemSource};

/// The names of which a certificate must have one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExpectedNames(Box<[ExpectedName]>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum ExpectedName {
    /// A host or an address; the certificate may have a wildcard that it matches.
    Host(ServerName<'static>),
    Uri(Box<str>),
    /// A URI that begins so.
    UriPrefix(Box<str>),
}

impl ExpectedNames {
    /// None: any name will do.
    pub(crate) fn any() -> Self {
        Self(Box::default())
    }

    /// Hosts, addresses and URIs; a URI may end with `*`. What is none of them matches nothing.
    pub(crate) fn new(names: &[Box<str>]) -> Self {
        let name = |name: &str| match name.strip_suffix('*') {
            Some(prefix) if name.contains("://") => ExpectedName::UriPrefix(prefix.into()),
            _ => match ServerName::try_from(name) {
                Ok(host) if !name.contains("://") => ExpectedName::Host(host.to_owned()),
                _ => ExpectedName::Uri(name.into()),
            },
        };
        Self(names.iter().map(|item| name(item)).collect())
    }

    /// Whether the certificate has one of them.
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

/// What was found out about a chain; but who is trusted as a CA is trusted as itself, too.
///
/// `openssl req -x509` makes certificates that say they are CAs, and one of them is often given to a
/// server and to those who call it. webpki takes no CA for the end of a chain, and says so only after
/// it looked at the time. Whoever has the key of a trusted CA could sign any other certificate, unless
/// that is constrained to some names.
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
        let own = webpki::anchor_from_trusted_cert(leaf);
        own.is_ok_and(|own| own.name_constraints.is_none() && roots.roots.contains(&own))
    };
    chain.or_else(|error| {
        if is_ca(&error) && is_trusted() {
            Ok(())
        } else {
            Err(error)
        }
    })
}

/// The half of both kinds of verifiers that is the same: signatures are rustls' business.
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

/// Whom a listener's clients have to be of.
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

/// The servers that are believed.
pub(crate) struct ServerVerifier {
    roots: Arc<RootCertStore>,
    /// Without any, the name that is called has to be in the certificate.
    expected: ExpectedNames,
    algorithms: WebPkiSupportedAlgorithms,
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
        }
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

    /// As `openssl req -x509` makes it: signed by its own key, and a CA.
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
    fn a_ca_that_may_sign_some_names_only_cannot_give_itself_others() {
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
    fn a_certificate_that_is_its_own_ca_is_believed_where_it_is_trusted() {
        let (own, other) = (self_signed_ca(), self_signed_ca());
        let mut roots = RootCertStore::empty();
        roots.add(own.clone()).unwrap();
        let roots = Arc::new(roots);

        let servers = ServerVerifier::new(Arc::clone(&roots), ExpectedNames::any());
        let serves = |own, name, now| {
            let name = ServerName::try_from(name).unwrap();
            let verified = servers.verify_server_cert(own, &[], &name, &[], now);
            verified.map(drop)
        };
        assert_eq!(serves(&own, "a.example", year(2026)), Ok(()));
        serves(&own, "b.example", year(2026)).unwrap_err();
        serves(&own, "a.example", year(2031)).unwrap_err();
        serves(&other, "a.example", year(2026)).unwrap_err();

        let file = PemSource::inline("client_ca", "a test", "");
        let clients = |names: &[Box<str>]| {
            let expected = ExpectedNames::new(names);
            ClientVerifier::new(&file, Arc::clone(&roots), expected, false).unwrap()
        };
        let calls = |clients: &ClientVerifier, own, now| {
            let verified = clients.verify_client_cert(own, &[], now);
            verified.map(drop)
        };
        let any = clients(&[]);
        assert_eq!(calls(&any, &own, year(2026)), Ok(()));
        calls(&any, &own, year(2031)).unwrap_err();
        calls(&any, &other, year(2026)).unwrap_err();
        calls(&clients(&["b.example".into()]), &own, year(2026)).unwrap_err();
    }
}
