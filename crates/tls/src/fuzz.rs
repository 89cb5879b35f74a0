//! Fuzz targets for client certificates and PEM files, run from `fuzz/`. A violated invariant
//! panics.

use rustls::pki_types::CertificateDer;
use webpki::{EndEntityCert, KeyUsage};

use crate::load::pem_blocks::blocks;
use crate::mesh::chain::Roots;
use crate::service::Holder;
use crate::x509::subject::common_name;
use crate::x509::validity::Validity;
use crate::x509::xfcc::{PeerIdentity, xfcc_values};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[("certificate", certificate)];

/// Every block that is read survives being written and read again.
fn pem_file(bytes: &[u8]) {
    for block in blocks(bytes).into_iter().flatten() {
        let written = pem::encode(&pem::Pem::new("CERTIFICATE", block.der.clone()));
        let again = blocks(written.as_bytes());
        assert!(matches!(&again[..], [Ok(again)] if again.der == block.der));
    }
}

/// No certificate leads to a root whose key is unknown.
fn mesh_chain(bytes: &[u8]) {
    let sent = [CertificateDer::from(bytes)];
    let verified = Roots::fingerprint([0; 32]).verify(&sent[0], &sent, KeyUsage::client_auth());
    assert!(verified.is_err());
}

/// The XFCC element is a valid header value, and no name in it can inject another field.
fn certificate(bytes: &[u8]) {
    let _ = Validity::of(bytes);
    let _ = Holder::of(bytes);
    assert_ne!(common_name(bytes).as_deref(), Some(""));
    pem_file(bytes);
    mesh_chain(bytes);
    pem_file(&[b"-----BEGIN A-----\n", bytes, b"\n-----END A-----"].concat());
    let der = CertificateDer::from(bytes);
    let xfcc = PeerIdentity::from_certificate(&der).xfcc_element();
    assert!(
        xfcc.bytes().all(|byte| matches!(byte, b' '..=b'~')),
        "{xfcc:?}"
    );
    let names = EndEntityCert::try_from(&der).map(|certificate| {
        let hosts = certificate.valid_dns_names().count();
        (certificate.valid_uri_names().count(), hosts)
    });
    let (uris, hosts) = names.unwrap_or_default();
    let count = |key| xfcc_values(&xfcc, key).count();
    assert_eq!(
        (count("Hash"), count("URI"), count("DNS")),
        (1, uris, hosts),
        "{xfcc}"
    );
    assert!(count("Subject") <= 1, "{xfcc}");
}

#[test]
fn saved_fuzz_inputs_pass() {
    testkit::replay_seeds(TARGETS);
}
