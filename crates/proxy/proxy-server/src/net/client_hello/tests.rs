//! Tests with valid, fragmented, corrupted and hostile ClientHello messages.

use proptest::prelude::*;

use super::*;

fn u16_prefixed(bytes: &[u8]) -> Vec<u8> {
    let length = u16::try_from(bytes.len()).unwrap().to_be_bytes();
    [&length, bytes].concat()
}

fn extension(kind: u16, data: &[u8]) -> Vec<u8> {
    [&kind.to_be_bytes()[..], &u16_prefixed(data)].concat()
}

fn sni(name: &[u8]) -> Vec<u8> {
    let entry = [&[NAME_TYPE_HOST][..], &u16_prefixed(name)].concat();
    extension(EXTENSION_SERVER_NAME, &u16_prefixed(&entry))
}

fn alpn(names: &[&str]) -> Vec<u8> {
    let name = |name: &&str| [&[name.len() as u8][..], name.as_bytes()].concat();
    let list: Vec<u8> = names.iter().flat_map(name).collect();
    extension(EXTENSION_ALPN, &u16_prefixed(&list))
}

/// The body of a ClientHello with these extensions.
fn body(extensions: &[Vec<u8>]) -> Vec<u8> {
    let mut body = vec![3, 3];
    body.extend([7; RANDOM_BYTES]);
    body.extend([0, 0, 2, 0x13, 1, 1, 0]);
    body.extend(u16_prefixed(&extensions.concat()));
    body
}

fn message(body: &[u8]) -> Vec<u8> {
    let [_, high, middle, low] = u32::try_from(body.len()).unwrap().to_be_bytes();
    [&[MESSAGE_CLIENT_HELLO, high, middle, low][..], body].concat()
}

/// Splits a message into records with a payload of `each` bytes.
fn records(message: &[u8], each: usize) -> Vec<u8> {
    let record = |piece: &[u8]| [&[CONTENT_HANDSHAKE, 3, 1][..], &u16_prefixed(piece)].concat();
    message.chunks(each).flat_map(record).collect()
}

fn parse(bytes: &[u8]) -> Result<Option<ClientHello>, ClientHelloError> {
    ClientHelloParser::default().parse(bytes)
}

fn parse_extensions(extensions: &[Vec<u8>]) -> Result<Option<ClientHello>, ClientHelloError> {
    parse(&records(&message(&body(extensions)), 1 << 14))
}

#[test]
fn parses_the_server_name_and_alpn() {
    let hello = parse_extensions(&[
        extension(10, b"any"),
        sni(b"Shop.Example."),
        alpn(&["h2", "x"]),
    ]);
    let hello = hello.unwrap().unwrap();
    assert_eq!(hello.server_name.as_deref(), Some("shop.example"));
    let offered = ["h2", "x", "", "h", "2x"].map(|name| hello.offers(name));
    assert_eq!(offered, [true, true, false, false, false]);
    for silent in [parse_extensions(&[]), {
        let mut oldest = body(&[]);
        oldest.truncate(oldest.len() - 2);
        parse(&records(&message(&oldest), 1 << 14))
    }] {
        assert_eq!(silent, Ok(Some(ClientHello::default())));
    }
}

#[test]
fn rejects_ambiguous_messages() {
    let twice = [
        &[NAME_TYPE_HOST][..],
        &u16_prefixed(b"a"),
        &[NAME_TYPE_HOST],
        &u16_prefixed(b"b"),
    ]
    .concat();
    let other_kind = [&[1][..], &u16_prefixed(b"a")].concat();
    let server_names = |list: &[u8]| extension(EXTENSION_SERVER_NAME, list);
    for extensions in [
        vec![sni(b"a"), sni(b"b")],
        vec![sni(b"a"), sni(b"a")],
        vec![alpn(&["a"]), alpn(&["b"])],
        vec![server_names(&u16_prefixed(&twice))],
        vec![server_names(&u16_prefixed(&other_kind))],
        vec![server_names(&u16_prefixed(b""))],
        vec![server_names(b"")],
        vec![server_names(
            &[
                u16_prefixed(&[&[0][..], &u16_prefixed(b"a")].concat()),
                vec![0],
            ]
            .concat(),
        )],
        vec![sni(b"")],
        vec![sni(b".")],
        vec![sni(b"a b")],
        vec![sni(b"a\0b")],
        vec![sni("ä".as_bytes())],
        vec![sni(&[b'a'; 255])],
        vec![alpn(&[])],
        vec![alpn(&[""])],
        vec![extension(EXTENSION_ALPN, &u16_prefixed(&[5, b'h', b'2']))],
    ] {
        assert_eq!(
            parse_extensions(&extensions),
            Err(ClientHelloError::Malformed),
            "{extensions:?}"
        );
    }
    let whole = body(&[sni(b"a")]);
    let trailing = [&whole[..], &[0]].concat();
    let mut odd_ciphers = whole.clone();
    odd_ciphers[2 + RANDOM_BYTES + 2] = 3;
    let mut other_version = whole.clone();
    other_version[0] = 2;
    for body in [&trailing, &odd_ciphers, &other_version] {
        let bytes = records(&message(body), 1 << 14);
        assert_eq!(parse(&bytes), Err(ClientHelloError::Malformed));
    }
    // A wrong message type, trailing bytes, and an alert record between two fragments.
    let mut finished = message(&whole);
    finished[0] = 20;
    let followed = [message(&whole), vec![11]].concat();
    let mut alerted = records(&message(&whole), 20);
    alerted[25] = 21;
    let empty = [CONTENT_HANDSHAKE, 3, 1, 0, 0];
    let long = [CONTENT_HANDSHAKE, 3, 1, 0x40, 1];
    for bytes in [
        &records(&finished, 1 << 14)[..],
        &records(&followed, 1 << 14),
        &alerted,
        &empty,
        &long,
    ] {
        assert_eq!(parse(bytes), Err(ClientHelloError::Malformed), "{bytes:?}");
    }
}

#[test]
fn detects_other_protocols_from_the_first_bytes() {
    for bytes in [
        &b"G"[..],
        b"\x80\x2e\x01",
        b"\x16\x02",
        b"\x15\x03\x01",
        b"\0",
    ] {
        assert_eq!(parse(bytes), Err(ClientHelloError::NotTls), "{bytes:?}");
    }
    for bytes in [&b""[..], b"\x16", b"\x16\x03"] {
        assert_eq!(parse(bytes), Ok(None), "{bytes:?}");
    }
}

#[test]
fn rejects_an_oversized_message_before_it_arrives() {
    let mut endless = message(&body(&[]));
    endless[1] = 1;
    assert_eq!(
        parse(&records(&endless, 1 << 14)),
        Err(ClientHelloError::TooLarge)
    );
    // The message is small, but its record headers exceed the limit.
    let slow = records(&message(&body(&[extension(9, &[0; 4000])])), 1);
    assert_eq!(parse(&slow), Err(ClientHelloError::TooLarge));
    let mut reader = ClientHelloParser::default();
    let first = slow
        .iter()
        .enumerate()
        .find_map(|(at, _)| reader.parse(&slow[..at]).err().map(|error| (at, error)));
    let (at, error) = first.unwrap();
    assert!(
        at <= HELLO_BYTES_MAX && error == ClientHelloError::TooLarge,
        "{at} {error}"
    );
    // A message exactly at the limit is accepted.
    let capacity = HELLO_BYTES_MAX - 2 * RECORD_HEADER_BYTES - MESSAGE_HEADER_BYTES;
    let rest = capacity - body(&[extension(9, &[])]).len();
    let largest = body(&[extension(9, &vec![0; rest])]);
    let bytes = records(&message(&largest), 1 << 13);
    assert_eq!(bytes.len(), HELLO_BYTES_MAX);
    assert!(parse(&bytes).unwrap().is_some());
}

proptest! {
    #[test]
    fn parses_any_fragmentation(
        each in 1_usize..100,
        name in "[a-z]{1,20}(\\.[a-z]{1,10}){0,3}",
        tail in proptest::collection::vec(any::<u8>(), 0..30),
    ) {
        let hello = message(&body(&[alpn(&["h2"]), sni(name.as_bytes())]));
        let bytes = records(&hello, each);
        let mut reader = ClientHelloParser::default();
        for length in 0..bytes.len() {
            prop_assert_eq!(reader.parse(&bytes[..length]), Ok(None));
        }
        let parsed = reader.parse(&[bytes, tail].concat()).unwrap().unwrap();
        prop_assert_eq!(parsed.server_name.as_deref(), Some(&*name));
        prop_assert!(parsed.offers("h2"));
    }

    #[test]
    fn arbitrary_bytes_never_panic_or_wait_forever(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..8),
        cut in any::<prop::sample::Index>(),
        noise in proptest::collection::vec(any::<u8>(), 0..100),
        is_valid_start in any::<bool>(),
    ) {
        let mut bytes = match is_valid_start {
            true => records(&message(&body(&[sni(b"a.example"), alpn(&["h2", "x"])])), 50),
            false => vec![CONTENT_HANDSHAKE, 3, 1, 0, 90],
        };
        for (at, value) in changes {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        bytes.truncate(cut.index(bytes.len() + 1));
        bytes.extend(noise);
        let mut reader = ClientHelloParser::default();
        let mut last = Ok(None);
        for length in 0..=bytes.len() {
            last = reader.parse(&bytes[..length]);
            if last != Ok(None) {
                break;
            }
        }
        if last == Ok(None) {
            bytes.resize(HELLO_BYTES_MAX + RECORD_HEADER_BYTES, 0);
            prop_assert_ne!(reader.parse(&bytes), Ok(None));
        }
    }
}
