//! The names that a certificate is valid for, read without its key.

use crate::load::material::CERTIFICATE_HINT;
use crate::load::pem_contents::certificates;
use crate::source::{PemSource, read};
use crate::x509::xfcc::PeerIdentity;

/// The DNS names of the leaf of a chain, in lower case, including wildcards such as `*.x`.
/// Empty if the chain is malformed.
pub fn dns_names(chain: &PemSource) -> Vec<String> {
    let entries = read(chain).and_then(|pem| certificates(chain, &pem, CERTIFICATE_HINT));
    let leaf = entries.unwrap_or_default().into_iter().next();
    let names = leaf.map(|leaf| PeerIdentity::from_certificate(&leaf.der).dns_sans);
    let names = names.into_iter().flatten();
    names.map(|name| name.to_ascii_lowercase()).collect()
}
