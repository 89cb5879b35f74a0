//! Selects a listener's certificate by server name (SNI).
//!
//! The order is the exact name, then the wildcard one label up, then the first certificate. Among
//! several for one name (ECDSA and RSA) it takes the first whose signature scheme the client
//! supports. Expired certificates are still served, which gives the client a clearer error than
//! none.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use webpki::EndEntityCert;

use crate::load::material::{CERTIFICATE_HINT, CertificatePem, certified_key};
use crate::proxy::tickets::Binding;
use crate::source::LoadError;
use crate::x509::certificate::has_alt_names;
use crate::x509::validity::date;

/// A validated certificate and key, with the names that it is for.
pub(crate) struct NamedCertificate {
    key: Arc<CertifiedKey>,
    /// DNS names in lower case, including wildcards such as `*.x`.
    names: Vec<Box<str>>,
    pub(crate) not_after: u64,
    pub(crate) binding: Binding,
}

impl NamedCertificate {
    /// Parses and validates a certificate and its key.
    pub(crate) fn load(pem: CertificatePem<'_>, now: u64) -> Result<Self, LoadError> {
        let (key, validity) = certified_key(pem)?;
        let certificate = pem.chain_source;
        if validity.not_after < now {
            let expired = date(validity.not_after);
            tracing::error!(file = %certificate, expired, "a certificate has expired; renew it");
        }
        let leaf = key.cert.first();
        let leaf = leaf.and_then(|der| EndEntityCert::try_from(der).ok());
        let leaf = leaf
            .ok_or_else(|| certificate.error("the certificate is malformed", CERTIFICATE_HINT))?;
        let names = leaf.valid_dns_names();
        let names = names.map(|name| name.to_ascii_lowercase().into());
        Ok(Self {
            names: names.collect(),
            not_after: validity.not_after,
            key: Arc::new(key),
            binding: Binding::of_key(pem)?,
        })
    }

    /// Whether the certificate has subject alternative names of any type.
    pub(crate) fn has_alt_names(&self) -> bool {
        self.key
            .cert
            .first()
            .is_some_and(|leaf| has_alt_names(leaf))
    }

    /// A resolver that always presents this certificate, for use as a client certificate.
    pub(crate) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(Arc::clone(&self.key)))
    }
}

/// The certificates of a listener.
pub(crate) struct SniResolver {
    by_name: HashMap<Box<str>, Vec<Arc<NamedCertificate>>>,
    /// In config order; the first suitable one is the default.
    pub(super) all: Vec<Arc<NamedCertificate>>,
    require_sni_match: bool,
}

impl fmt::Debug for SniResolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The keys are omitted.
        f.debug_list().entries(self.by_name.keys()).finish()
    }
}

impl SniResolver {
    pub(crate) fn new(all: Vec<Arc<NamedCertificate>>, require_sni_match: bool) -> Self {
        let mut by_name = HashMap::<_, Vec<_>>::with_capacity(all.len());
        for pair in &all {
            for name in &pair.names {
                let same = by_name.entry(name.clone()).or_default();
                same.push(Arc::clone(pair));
            }
        }
        Self {
            by_name,
            all,
            require_sni_match,
        }
    }

    /// The first certificate of each chain, in DER.
    pub(super) fn leaves(&self) -> impl Iterator<Item = &[u8]> {
        self.all
            .iter()
            .filter_map(|it| Some(&**it.key.cert.first()?))
    }

    /// Whether a certificate matches `name`, and the first that does has not expired at `now`.
    pub(crate) fn has_unexpired_match(&self, name: &str, now: u64) -> bool {
        self.matching(name)
            .next()
            .is_some_and(|it| it.not_after >= now)
    }

    /// The certificates for `name`, exact matches first. A wildcard matches one label (RFC 6125,
    /// 6.4.3).
    fn matching(&self, name: &str) -> impl Iterator<Item = &Arc<NamedCertificate>> {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let wildcard = name.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        let wildcard = wildcard.and_then(|wildcard| self.by_name.get(&*wildcard));
        let exact = self.by_name.get(&*name);
        exact.into_iter().chain(wildcard).flatten()
    }
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let schemes = hello.signature_schemes();
        let fits = |key: &&Arc<CertifiedKey>| key.key.choose_scheme(schemes).is_some();
        let named = hello.server_name().map(|name| self.matching(name));
        let found = named.into_iter().flatten().map(|it| &it.key).find(fits);
        let default = self.all.iter().filter(|_| !self.require_sni_match);
        found
            .or_else(|| default.map(|it| &it.key).find(fits))
            .map(Arc::clone)
    }
}
