//! Reads the names in a Secret's certificate, for the warnings of `proxy_config`.

use tls::PemSource;

/// The DNS names that a Secret's `certificate_chain` is valid for.
pub fn certificate_names(chain: &str) -> Vec<String> {
    tls::dns_names(&PemSource::inline("certificate_chain", "Secret", chain))
}
