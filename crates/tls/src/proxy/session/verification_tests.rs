//! Handshakes with servers whose certificates fail the usual checks: the advice, and pinning.

use rcgen::{CertificateParams, DnType, KeyPair, SigningKey};
use rustls::SupportedProtocolVersion;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};

use super::*;
use crate::provider::provider;
use crate::x509::certificate::fingerprint;
use crate::x509::certificate::{is_before_v3, parse};
use crate::{ClientContext, ClientSettings, PemSource, Version};

/// A self-signed certificate that names its host only in the Common Name.
fn common_name_only(key: &KeyPair) -> Vec<u8> {
    let mut parameters = CertificateParams::default();
    parameters
        .distinguished_name
        .push(DnType::CommonName, "a.example");
    parameters.self_signed(key).unwrap().der().to_vec()
}

/// The same without its version field, which makes it version 1.
fn version_1(key: &KeyPair) -> Vec<u8> {
    let wrap = |tag: u8, contents: &[u8]| match u16::try_from(contents.len()).unwrap().to_be_bytes()
    {
        [0, length @ 0..0x80] => [&[tag, length], contents].concat(),
        [0, length] => [&[tag, 0x81, length], contents].concat(),
        [high, low] => [&[tag, 0x82, high, low], contents].concat(),
    };
    let v3 = common_name_only(key);
    let parsed = parse(&v3).unwrap();
    let body = crate::x509::certificate::elements(parsed.tbs_certificate.as_ref()).unwrap();
    let fields = crate::x509::certificate::elements(body[0].data).unwrap();
    // From the serial number to the public key.
    let kept = [0x02, 0x30, 0x30, 0x30, 0x30, 0x30]
        .into_iter()
        .zip(&fields[1..]);
    let kept: Vec<_> = kept.map(|(tag, field)| wrap(tag, field.data)).collect();
    let body = wrap(0x30, &kept.concat());
    let signature = wrap(0x03, &[vec![0], key.sign(&body).unwrap()].concat());
    let v1 = wrap(0x30, &[body, kept[1].clone(), signature].concat());
    assert!(is_before_v3(&v1));
    v1
}

fn trusting(certificate: &[u8]) -> ClientSettings {
    let text = pem::encode(&pem::Pem::new("CERTIFICATE", certificate));
    ClientSettings {
        ca: Some(PemSource::inline("trusted_ca", "Secret/ca", text)),
        names: Vec::new(),
        pinned_sha256: Vec::new(),
        identity: None,
        min_version: Version::V12,
        alpn: Vec::new(),
    }
}

fn pinning(certificate: &[u8]) -> ClientSettings {
    ClientSettings {
        ca: None,
        pinned_sha256: vec!["0".repeat(64).into(), fingerprint(certificate).into()],
        ..trusting(certificate)
    }
}

/// A handshake with a server that presents `certificate` and signs with `key`.
fn handshake(
    settings: ClientSettings,
    certificate: &[u8],
    key: &KeyPair,
    version: &'static SupportedProtocolVersion,
) -> Result<(), String> {
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let key = provider().key_provider.load_private_key(key).unwrap();
    let presented = CertifiedKey::new(vec![certificate.to_vec().into()], key);
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));
    let mut server = Session::server(Arc::new(config)).unwrap();
    let client_context = ClientContext::load(settings).unwrap();
    let mut client = client_context
        .session(Some("a.example"), [127, 0, 0, 1].into())
        .unwrap();
    while client.is_handshaking() {
        tests::transfer(&mut client, &mut server, 4096).unwrap();
        tests::transfer(&mut server, &mut client, 4096).map_err(|error| error.to_string())?;
    }
    Ok(())
}

#[test]
fn old_certificates_are_refused_with_the_cause_and_the_command() {
    let key = KeyPair::generate().unwrap();
    for (certificate, cause) in [
        (common_name_only(&key), "has no subject alternative names"),
        (version_1(&key), "is of X.509 version 1"),
    ] {
        for version in [&TLS12, &TLS13] {
            let error = handshake(trusting(&certificate), &certificate, &key, version).unwrap_err();
            assert!(
                error.contains(cause) && error.contains("`openssl x509 -req"),
                "{error}"
            );
        }
    }
}

#[test]
fn a_pinned_certificate_needs_its_key_and_nothing_else() {
    let [key, other_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let other = common_name_only(&other_key);
    for pinned in [common_name_only(&key), version_1(&key)] {
        for version in [&TLS12, &TLS13] {
            assert_eq!(handshake(pinning(&pinned), &pinned, &key, version), Ok(()));
            let error = handshake(pinning(&pinned), &pinned, &other_key, version).unwrap_err();
            assert!(error.contains("BadSignature"), "{error}");
            let error = handshake(pinning(&pinned), &other, &other_key, version).unwrap_err();
            assert!(error.contains(&fingerprint(&other)), "{error}");
        }
    }
}
