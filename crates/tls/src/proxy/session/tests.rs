//! Tests of two sessions connected in memory.

use std::path::Path;

use rcgen::{CertificateParams, KeyPair};

use super::*;
use crate::{ClientContext, ClientSettings, PemSource, ServerContext, ServerSettings, Version};

/// A server context and a client context that trusts it.
fn pair(dir: &Path) -> (ServerContext, ClientContext) {
    let parameters = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = parameters.self_signed(&key).unwrap();
    std::fs::write(dir.join("a.crt"), certificate.pem()).unwrap();
    std::fs::write(dir.join("a.key"), key.serialize_pem()).unwrap();
    let certificate = PemSource::new("certificate", dir.join("a.crt"));
    let server_context = ServerContext::load(ServerSettings {
        certificates: vec![(
            certificate.clone(),
            PemSource::new("key", dir.join("a.key")),
        )],
        tickets: None,
        require_sni_match: false,
        client_auth: None,
        min_version: Version::V13,
        alpn: vec!["h2".into(), "http/1.1".into()],
    });
    let client_context = ClientContext::load(ClientSettings {
        ca: Some(certificate),
        names: Vec::new(),
        pinned_sha256: Vec::new(),
        identity: None,
        min_version: Version::V12,
        alpn: vec!["http/1.1".into()],
    });
    (server_context.unwrap(), client_context.unwrap())
}

/// Feeds the pending records of `from` to `to` in chunks of this size, and returns the plaintext.
pub(super) fn transfer(
    from: &mut Session,
    to: &mut Session,
    chunk_size: usize,
) -> Result<Vec<u8>, TlsError> {
    let mut records = Vec::new();
    while from.has_records() {
        from.write_records(&mut records).unwrap();
    }
    let mut plain = Vec::new();
    for chunk in records.chunks(chunk_size) {
        to.open(chunk, |bytes| plain.extend_from_slice(bytes))?;
    }
    Ok(plain)
}

/// A server and a client session after their handshake.
fn open(chunk_size: usize) -> (Session, Session) {
    let dir = tempfile::tempdir().unwrap();
    let (server_context, client_context) = pair(dir.path());
    let mut server = server_context.session().unwrap();
    let address = [127, 0, 0, 1].into();
    let mut client = client_context.session(Some("a.example"), address).unwrap();
    while client.is_handshaking() || server.is_handshaking() {
        transfer(&mut client, &mut server, chunk_size).unwrap();
        transfer(&mut server, &mut client, chunk_size).unwrap();
    }
    (server, client)
}

#[test]
fn records_may_arrive_in_chunks_of_any_size() {
    let text: Vec<u8> = (0..100_000_u32).map(|at| (at % 251) as u8).collect();
    for chunk_size in [1, 7, 4096, 1 << 20] {
        let (mut server, mut client) = open(chunk_size);
        assert_eq!(server.alpn(), Some(&b"http/1.1"[..]));
        client.seal_all(&[IoSlice::new(&text[..10]), IoSlice::new(&text[10..])]);
        assert!(transfer(&mut client, &mut server, chunk_size).unwrap() == text);
        server.seal_all(&[IoSlice::new(&text)]);
        assert!(transfer(&mut server, &mut client, chunk_size).unwrap() == text);
        assert!(!client.peer_has_closed());
        server.send_close_notify();
        assert!(
            transfer(&mut server, &mut client, chunk_size)
                .unwrap()
                .is_empty()
        );
        assert!(client.peer_has_closed() && !server.peer_has_closed());
        // The other direction stays open.
        client.seal_all(&[IoSlice::new(b"still here")]);
        assert_eq!(
            transfer(&mut client, &mut server, chunk_size).unwrap(),
            b"still here"
        );
    }
}

#[test]
fn a_corrupted_record_is_an_error_and_sends_an_alert() {
    let (mut server, mut client) = open(1 << 20);
    client.seal_all(&[IoSlice::new(b"secret")]);
    let mut records = Vec::new();
    client.write_records(&mut records).unwrap();
    *records.last_mut().unwrap() ^= 1;
    let failure = server.open(&records, |_| panic!("no plaintext is expected"));
    assert_eq!(failure.unwrap_err().kind(), TlsErrorKind::Protocol);
    let alert = transfer(&mut server, &mut client, 1 << 20).unwrap_err();
    assert_eq!(alert.kind(), TlsErrorKind::Alert);
}

#[test]
fn debug_output_omits_the_private_key() {
    let dir = tempfile::tempdir().unwrap();
    let (server_context, client_context) = pair(dir.path());
    let key = std::fs::read_to_string(dir.path().join("a.key")).unwrap();
    let line = key.lines().nth(1).unwrap();
    let shown = format!(
        "{server_context:?} {client_context:?} {:?}",
        server_context.session().unwrap()
    );
    assert!(shown.contains("a.key") && !shown.contains(line), "{shown}");
}

#[test]
fn a_client_accepts_eof_only_between_records() {
    let (mut server, mut client) = open(7);
    transfer(&mut server, &mut client, 7).unwrap();
    assert!(client.accepts_eof() && !server.accepts_eof());
    server.seal_all(&[IoSlice::new(&[7; 300])]);
    let mut record = Vec::new();
    server.write_records(&mut record).unwrap();
    for (index, byte) in record.iter().enumerate() {
        client.open(&[*byte], |_| {}).unwrap();
        assert_eq!(client.accepts_eof(), index + 1 == record.len(), "{index}");
    }
}

#[test]
fn a_server_name_with_a_port_is_refused_with_advice() {
    let dir = tempfile::tempdir().unwrap();
    let (server_context, client_context) = pair(dir.path());
    let mut client = client_context
        .session(Some("a.example-443"), [127, 0, 0, 1].into())
        .unwrap();
    assert!(!client.accepts_eof());
    let mut hello = Vec::new();
    client.write_records(&mut hello).unwrap();
    let at = hello.windows(5).position(|text| text == b"e-443").unwrap();
    hello[at + 1] = b':';
    let failure = server_context
        .session()
        .unwrap()
        .open(&hello, |_| {})
        .unwrap_err();
    let text = failure.to_string();
    assert!(
        text.contains("includes a port") && text.contains("`openssl s_client"),
        "{text}"
    );
    assert!(server_context.should_warn(&failure));
    assert!(!server_context.should_warn(&TlsError::other("a port scanner")));
}

#[test]
fn one_session_can_offer_only_http1() {
    let dir = tempfile::tempdir().unwrap();
    let (server_context, client_context) = pair(dir.path());
    let client_context = ClientContext::load(ClientSettings {
        alpn: vec!["h2".into(), "http/1.1".into()],
        ..client_context.settings().clone()
    });
    let (client_context, host, address) = (
        client_context.unwrap(),
        Some("a.example"),
        [127, 0, 0, 1].into(),
    );
    for (client, expected) in [
        (client_context.session_http1(host, address), "http/1.1"),
        (client_context.session(host, address), "h2"),
    ] {
        let mut server = server_context.session().unwrap();
        transfer(&mut client.unwrap(), &mut server, 4096).unwrap();
        assert_eq!(server.alpn(), Some(expected.as_bytes()));
    }
}

#[test]
fn an_upstream_session_is_not_resumed_after_its_certificate_expires() {
    let dir = tempfile::tempdir().unwrap();
    let (server_context, client_context) = pair(dir.path());
    let is_resumed_at = |now: u64| {
        let mut server = server_context.session().unwrap();
        let name = ServerName::try_from("a.example").unwrap();
        let mut client = Session::client(client_context.config_at(now), name, Vec::new()).unwrap();
        while client.is_handshaking() || server.is_handshaking() {
            transfer(&mut client, &mut server, 4096).unwrap();
            transfer(&mut server, &mut client, 4096).unwrap();
        }
        client.is_resumed()
    };
    let end = CertificateParams::default().not_after.unix_timestamp();
    let end = end.cast_unsigned();
    assert_eq!([end, end, end + 1].map(is_resumed_at), [false, true, false]);
}
