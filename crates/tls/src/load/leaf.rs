//! What a client checks in a server's certificate, read without the private key.

use std::ops::RangeInclusive;

use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

use crate::load::pem_contents::certificates;
use crate::source::{PemSource, read};
use crate::x509::certificate::parse;
use crate::x509::validity::Validity;

/// The first certificate of a chain.
#[derive(Debug, Clone)]
pub struct Leaf {
    /// The issuer's distinguished name.
    pub issuer: String,
    /// When it is valid, in seconds since the Unix epoch.
    pub validity: RangeInclusive<u64>,
    der: CertificateDer<'static>,
}

impl Leaf {
    /// `None` if the chain is unreadable or malformed.
    pub fn read(chain: &PemSource) -> Option<Self> {
        let chain = certificates(chain, &read(chain).ok()?, "").ok()?;
        let der = chain.into_iter().next()?.der;
        let (validity, issuer) = (Validity::of(&der)?, parse(&der)?.issuer().to_string());
        Some(Self {
            issuer,
            validity: validity.not_before..=validity.not_after,
            der,
        })
    }

    /// Whether it is for this DNS name or IP address.
    pub fn covers(&self, name: &str) -> bool {
        match (
            EndEntityCert::try_from(&self.der),
            ServerName::try_from(name),
        ) {
            (Ok(leaf), Ok(name)) => leaf.verify_is_valid_for_subject_name(&name).is_ok(),
            _ => false,
        }
    }

    /// Whether it lists this DNS name itself, which a listener prefers to a wildcard.
    pub fn lists(&self, name: &str) -> bool {
        let leaf = EndEntityCert::try_from(&self.der);
        leaf.is_ok_and(|leaf| {
            leaf.valid_dns_names()
                .any(|it| it.eq_ignore_ascii_case(name))
        })
    }
}
