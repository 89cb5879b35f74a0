//! A handshake with a listener's context in memory, which shows what a client would be served.
//!
//! The issuer is not verified, because only clients know which CAs they trust. The client here
//! never touches a socket and carries no data.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use crate::clock::now;
use crate::error::connection::{TlsError, TlsErrorKind};
use crate::provider::provider;
use crate::proxy::downstream::ServerContext;
use crate::proxy::managed::ServerCertificate;
use crate::proxy::session::Session;
use crate::x509::validity::{Validity, date};

/// The most names of a certificate that an error lists.
const LISTED_NAMES_MAX: usize = 3;

/// A chain whose leaf is valid for the requested name.
#[derive(Debug, Clone)]
pub struct ServedChain {
    issuer: Vec<u8>,
    /// The issuer is an intermediate CA, and its certificate is in the chain.
    has_intermediate: bool,
}

impl ServedChain {
    /// Whether this chain omits its issuer, which `earlier` shows to be an intermediate CA.
    pub fn lacks_intermediate_of(&self, earlier: &Self) -> bool {
        self.issuer == earlier.issuer && earlier.has_intermediate && !self.has_intermediate
    }
}

impl ServerContext {
    /// Runs a client's handshake for a DNS name or an IP address, up to the point where it would
    /// present its own certificate. `managed` is as in [`Self::session_with`].
    ///
    /// # Errors
    /// There is no certificate, or it is not valid for a server of this name at this time.
    pub fn handshake(
        &self,
        name: &str,
        managed: Option<&ServerCertificate>,
    ) -> Result<ServedChain, TlsError> {
        let name = ServerName::try_from(name.to_owned()).map_err(TlsError::other)?;
        let mut server = managed.map_or_else(|| self.session(), |it| self.session_with(it))?;
        let verifier = AnyIssuer(provider().signature_verification_algorithms);
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(TlsError::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        let mut client = Session::client(Arc::new(config), name.clone(), Vec::new())?;
        // A TLS 1.3 client is done before the server misses its certificate.
        while client.is_handshaking() && client.has_records() {
            transfer(&mut client, &mut server)?;
            transfer(&mut server, &mut client)?;
        }
        verify(client.peer_chain(), &name)
    }

    /// The DNS names, wildcards and IP addresses of this context's certificates.
    pub fn names(&self) -> Vec<String> {
        let resolver = self.resolver();
        let leaves = resolver.leaves().filter_map(parse_fully);
        leaves.flat_map(|leaf| names_of(&leaf)).collect()
    }
}

fn transfer(from: &mut Session, to: &mut Session) -> Result<(), TlsError> {
    let mut records = Vec::new();
    while from.has_records() {
        from.write_records(&mut records).map_err(TlsError::other)?;
    }
    to.open(&records, |_| {})
}

fn verify(chain: &[CertificateDer<'_>], name: &ServerName<'_>) -> Result<ServedChain, TlsError> {
    let bad = |text: &str| TlsError::new(TlsErrorKind::CertificateBad, text.to_owned());
    let (der, rest) = chain
        .split_first()
        .ok_or_else(|| bad("no certificate was sent"))?;
    let leaf = parse_fully(der).ok_or_else(|| bad("the certificate is malformed"))?;
    if ParsedCertificate::try_from(der)
        .and_then(|it| verify_server_name(&it, name))
        .is_err()
    {
        let names = names_of(&leaf);
        let text = match names.len() {
            0 => "the certificate has no subject alternative names".to_owned(),
            1..=LISTED_NAMES_MAX => format!("the certificate is for {}", names.join(", ")),
            count => format!(
                "the certificate is for {} and {} other names",
                names[0],
                count - 1
            ),
        };
        return Err(TlsError::new(TlsErrorKind::CertificateName, text));
    }
    verify_dates("the certificate", der)?;
    if leaf
        .extended_key_usage()
        .ok()
        .flatten()
        .is_some_and(|it| !it.value.server_auth)
    {
        return Err(bad(
            "the certificate is not valid for server authentication",
        ));
    }
    let issuer = leaf.issuer().as_raw();
    let intermediate = rest.iter().find(|der| {
        parse_fully(der)
            .is_some_and(|it| it.subject().as_raw() == issuer && it.issuer().as_raw() != issuer)
    });
    if let Some(der) = intermediate {
        verify_dates("the intermediate certificate", der)?;
    }
    Ok(ServedChain {
        issuer: issuer.to_vec(),
        has_intermediate: intermediate.is_some(),
    })
}

fn verify_dates(subject: &str, der: &[u8]) -> Result<(), TlsError> {
    let text = match Validity::of(der) {
        Some(it) if it.not_after < now() => format!("{subject} expired on {}", date(it.not_after)),
        Some(it) if now() < it.not_before => {
            format!("{subject} is not valid before {}", date(it.not_before))
        }
        _ => return Ok(()),
    };
    Err(TlsError::new(TlsErrorKind::CertificateExpired, text))
}

/// Parses a certificate with its extensions.
fn parse_fully(der: &[u8]) -> Option<X509Certificate<'_>> {
    Some(x509_parser::parse_x509_certificate(der).ok()?.1)
}

fn names_of(certificate: &X509Certificate<'_>) -> Vec<String> {
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    };
    let extension = certificate.subject_alternative_name().ok().flatten();
    extension
        .iter()
        .flat_map(|it| &it.value.general_names)
        .filter_map(text)
        .collect()
}

/// Requires only that the server has its certificate's key. [`verify`] does the rest.
#[derive(Debug)]
struct AnyIssuer(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyIssuer {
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
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
