//! Fuzz targets: no response of a CA may cause a panic. Not part of the product.

use std::sync::LazyLock;
use std::time::SystemTime;

use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{HeaderValue, StatusCode};
use proxy_client::Response;

use crate::certificate::{Certificate, CertificateKey, Validity, identifier};
use crate::renewal_info::RenewalInfo;
use crate::transport::{RETRY_AFTER_MAX, check_status};

type Target = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("acme_error", error),
    ("acme_certificate", certificate),
    ("acme_renewal_info", renewal_info),
];

static KEY: LazyLock<CertificateKey> =
    LazyLock::new(|| CertificateKey::generate().expect("the system has randomness"));

/// The input is the value of `Retry-After`, a newline, and the body.
fn error(bytes: &[u8]) {
    let mut parts = bytes.splitn(2, |&byte| byte == b'\n');
    let header = parts.next().and_then(|it| HeaderValue::from_bytes(it).ok());
    let response = Response {
        status: StatusCode::TOO_MANY_REQUESTS,
        headers: header.map(|it| (RETRY_AFTER, it)).into_iter().collect(),
        body: Bytes::copy_from_slice(parts.next().unwrap_or_default()),
        ..Response::default()
    };
    if let Err(error) = check_status(&response, SystemTime::UNIX_EPOCH) {
        assert!(error.retry_after() <= Some(RETRY_AFTER_MAX));
        assert!(!error.to_string().contains(char::is_control));
    }
}

/// The input is a certificate in DER.
fn certificate(bytes: &[u8]) {
    let chain = pem::encode(&pem::Pem::new("CERTIFICATE", bytes));
    let _ = identifier(&chain);
    if let Ok(certificate) = Certificate::verify(&chain, "a.test", &KEY, 0) {
        assert!(certificate.validity.not_before < certificate.validity.not_after);
    }
}

fn renewal_info(bytes: &[u8]) {
    let validity = Validity {
        not_before: 0,
        not_after: 1 << 31,
    };
    if let Some(info) = RenewalInfo::parse(bytes) {
        assert!(info.renewal_time(validity, 0, 0, 0.5) < validity.not_after);
    }
}

#[test]
fn seeded_mutations_of_valid_inputs_cause_no_panic() {
    use rand::{RngExt as _, SeedableRng as _};

    let problem = b"120\n{\"type\":\"urn:ietf:params:acme:error:rateLimited\",\"detail\":\"a\\n\"}";
    let window =
        br#"{"suggestedWindow":{"start":"2030-01-01T00:00:00Z","end":"2030-01-02T00:00:00Z"}}"#;
    let root = crate::InternalRoot::generate(&KEY, 0).unwrap();
    let issued = pem::parse(root.issue(&KEY, "a.test", &KEY, 0).unwrap().chain).unwrap();
    let mut random = rand::rngs::StdRng::seed_from_u64(32);
    for ((_, target), valid) in TARGETS
        .iter()
        .zip([&problem[..], issued.contents(), &window[..]])
    {
        for _ in 0..500 {
            let mut input = valid.to_vec();
            input[random.random_range(0..valid.len())] = random.random();
            target(&input);
        }
    }
}
