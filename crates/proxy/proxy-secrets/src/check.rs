//! The checks of a Secret that need a TLS library, which `proxy-config` does not have.

use std::sync::Arc;

use proxy_config::resource::{SecretSpec, Spec};
use proxy_config::{PrivateKey, Resource};
use tls::PemSource;

/// Validates a Secret offline as the leader would. Sealed private keys and other kinds of resources
/// are accepted without checks.
///
/// # Errors
/// The Secret is invalid. The error contains no key material.
pub fn validate_secret(resource: &Resource) -> Result<(), tls::LoadError> {
    match &resource.spec {
        Spec::Secret(spec) => validate_opened(resource, spec, |key| Ok(key.pem().cloned())),
        _ => Ok(()),
    }
}

/// A warning if the Secret's certificate is not valid at `now`, in seconds since the Unix epoch.
/// This does not prevent storing it.
pub fn secret_warning(resource: &Resource, now: u64) -> Option<tls::LoadError> {
    let Spec::Secret(spec) = &resource.spec else {
        return None;
    };
    let chain = spec.certificate_chain.as_ref()?.text().clone();
    let chain = PemSource::inline("certificate_chain", &resource.id().to_string(), chain);
    tls::check_valid_at(now, &chain).err()
}

/// Validates the certificates and the key of a Secret. `open` returns the private key in PEM, or
/// `None` to skip checking it.
pub fn validate_opened(
    secret: &Resource,
    spec: &SecretSpec,
    open: impl FnOnce(&PrivateKey) -> Result<Option<Arc<str>>, tls::LoadError>,
) -> Result<(), tls::LoadError> {
    let resource = secret.id().to_string();
    if let (Some(chain), Some(key)) = (&spec.certificate_chain, &spec.private_key)
        && let Some(pem) = open(key)?
    {
        let chain = PemSource::inline("certificate_chain", &resource, chain.text().clone());
        let key = PemSource::inline("private_key", &resource, pem);
        tls::check_pair(&chain, &key)?;
    }
    if let Some(ca) = &spec.trusted_ca {
        let ca = PemSource::inline("trusted_ca", &resource, ca.text().clone());
        tls::check_ca(&ca)?;
    }
    Ok(())
}

/// The DNS names that a Secret's `certificate_chain` is valid for.
pub fn certificate_names(chain: &str) -> Vec<String> {
    tls::dns_names(&PemSource::inline("certificate_chain", "Secret", chain))
}
