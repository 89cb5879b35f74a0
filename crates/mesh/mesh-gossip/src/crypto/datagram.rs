//! The datagram wire format and its encryption.
//!
//! ```text
//! sealed  version=1  kind=1  key id (4)  boot id (16)  counter (8)  ciphertext  tag (16)
//! reject  version=1  kind=2  boot id (16)  counter (8)
//! probe   version=1  kind=3  boot id (16)  counter (8)
//! beacon  version=1  kind=4  payload
//! ```
//!
//! The boot id and the counter form XChaCha20's 24-byte nonce. Each process picks a random boot id
//! and counts its datagrams from 1 (big-endian), so no nonce is reused. The header is authenticated
//! as associated data.
//!
//! A reject is the response to a datagram with an unknown key id. It is not encrypted, echoes the
//! nonce to prove that the datagram was received, and is shorter than any sealed datagram. A
//! probe asks for a reject, to test reachability. It has the same size, so it cannot amplify.
//! A beacon reaches a node that has other keys. It gets no response, and its receiver authenticates
//! the payload.

use chacha20poly1305::{AeadInOut, Tag, XNonce};

use crate::crypto::keys::{Key, KeyId, KeyRing};

/// Maximum datagram size. It fits every path's MTU, which avoids IP fragmentation.
pub(crate) const DATAGRAM_MAX: usize = 1200;

/// Bytes added by sealing.
pub(crate) const OVERHEAD: usize = HEADER + TAG;

const VERSION: u8 = 1;
const SEALED: u8 = 1;
const REJECT: u8 = 2;
const PROBE: u8 = 3;
const BEACON: u8 = 4;
const HEADER: usize = 30;
const TAG: usize = 16;
const REJECT_BYTES: usize = 26;

/// Identifies one run of a process; chosen at random at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct BootId(pub(crate) [u8; 16]);

/// The sender and sequence number of a datagram. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Nonce {
    pub(crate) boot: BootId,
    pub(crate) counter: u64,
}

impl Nonce {
    fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..16].copy_from_slice(&self.boot.0);
        bytes[16..].copy_from_slice(&self.counter.to_be_bytes());
        bytes
    }

    fn from_bytes(bytes: [u8; 24]) -> Self {
        let (boot, counter) = bytes.split_at(16);
        Self {
            boot: BootId(boot.try_into().expect("split at 16")),
            counter: u64::from_be_bytes(counter.try_into().expect("8 bytes remain")),
        }
    }
}

/// A datagram's unencrypted header.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Datagram {
    /// An encrypted datagram.
    Sealed {
        /// The key to open it with.
        key: KeyId,
        /// Its nonce.
        nonce: Nonce,
    },
    /// The receiver of our datagram with this nonce does not have our key.
    Reject(Nonce),
    /// A request for a reject with this nonce.
    Probe(Nonce),
    /// The payload of a beacon.
    Beacon(Vec<u8>),
}

/// Why a sealed datagram could not be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenError {
    /// Sealed with a key that is not in the ring.
    UnknownKey,
    /// The key is known, but authentication failed.
    Forged,
}

/// Encrypts `plain` with `key`, replacing the contents of `out`.
pub(crate) fn seal(key: &Key, nonce: Nonce, plain: &[&[u8]], out: &mut Vec<u8>) {
    let nonce = nonce.to_bytes();
    out.clear();
    out.extend([VERSION, SEALED]);
    out.extend(key.id.0);
    out.extend(nonce);
    for part in plain {
        out.extend_from_slice(part);
    }
    let (header, text) = out.split_at_mut(HEADER);
    let tag = key
        .cipher
        .encrypt_inout_detached(&XNonce::from(nonce), header, text.into())
        .expect("a datagram is far below the cipher's limit");
    out.extend_from_slice(&tag);
}

/// Parses the header. Returns `None` for a datagram of another protocol.
pub(crate) fn parse_header(datagram: &[u8]) -> Option<Datagram> {
    let (&[version, kind], rest) = datagram.split_first_chunk()?;
    match (version, kind) {
        (VERSION, SEALED) if (OVERHEAD..=DATAGRAM_MAX).contains(&datagram.len()) => {
            let (&key, rest) = rest.split_first_chunk()?;
            let (&nonce, _) = rest.split_first_chunk()?;
            Some(Datagram::Sealed {
                key: KeyId(key),
                nonce: Nonce::from_bytes(nonce),
            })
        }
        (VERSION, REJECT) if datagram.len() == REJECT_BYTES => {
            Some(Datagram::Reject(Nonce::from_bytes(rest.try_into().ok()?)))
        }
        (VERSION, BEACON) if datagram.len() <= DATAGRAM_MAX => {
            Some(Datagram::Beacon(rest.to_vec()))
        }
        (VERSION, PROBE) => Some(Datagram::Probe(Nonce::from_bytes(rest.try_into().ok()?))),
        _ => None,
    }
}

/// Decrypts, in place, a datagram that [`parse_header`] found to be sealed.
pub(crate) fn open<'a>(
    ring: &KeyRing,
    key: KeyId,
    nonce: Nonce,
    datagram: &'a mut [u8],
) -> Result<&'a [u8], OpenError> {
    let key = ring.find(key).ok_or(OpenError::UnknownKey)?;
    let (header, rest) = datagram
        .split_at_mut_checked(HEADER)
        .ok_or(OpenError::Forged)?;
    let (text, tag) = rest
        .split_last_chunk_mut::<TAG>()
        .ok_or(OpenError::Forged)?;
    key.cipher
        .decrypt_inout_detached(
            &XNonce::from(nonce.to_bytes()),
            header,
            text.into(),
            &Tag::from(*tag),
        )
        .map_err(|_| OpenError::Forged)?;
    Ok(text)
}

/// Builds the reject for the datagram with `nonce`, whose key is unknown.
pub(crate) fn reject(nonce: Nonce) -> [u8; REJECT_BYTES] {
    unsealed(REJECT, nonce)
}

/// Builds a probe.
pub(crate) fn probe(nonce: Nonce) -> [u8; REJECT_BYTES] {
    unsealed(PROBE, nonce)
}

/// Builds a beacon.
pub(crate) fn beacon(payload: &[u8]) -> Vec<u8> {
    [&[VERSION, BEACON], payload].concat()
}

fn unsealed(kind: u8, nonce: Nonce) -> [u8; REJECT_BYTES] {
    let mut bytes = [0; REJECT_BYTES];
    bytes[..2].copy_from_slice(&[VERSION, kind]);
    bytes[2..].copy_from_slice(&nonce.to_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NONCE: Nonce = Nonce {
        boot: BootId([7; 16]),
        counter: 42,
    };

    fn sealed(plain: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        seal(KeyRing::development().primary(), NONCE, &[plain], &mut out);
        out
    }

    fn opened(datagram: &mut [u8]) -> Option<Vec<u8>> {
        let Datagram::Sealed { key, nonce } = parse_header(datagram)? else {
            return None;
        };
        open(&KeyRing::development(), key, nonce, datagram)
            .ok()
            .map(<[u8]>::to_vec)
    }

    #[test]
    fn a_sealed_datagram_round_trips_and_hides_its_contents() {
        let mut datagram = sealed(b"hello, skein");
        assert_eq!(datagram.len(), 12 + OVERHEAD);
        assert!(!datagram.windows(5).any(|window| window == b"skein"));
        assert_eq!(opened(&mut datagram).as_deref(), Some(&b"hello, skein"[..]));
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let datagram = sealed(b"payload");
        for bit in 0..datagram.len() * 8 {
            let mut changed = datagram.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(opened(&mut changed), None, "bit {bit}");
        }
        for length in 0..datagram.len() {
            assert_eq!(
                opened(&mut datagram[..length].to_vec()),
                None,
                "cut to {length}"
            );
        }
    }

    #[test]
    fn another_key_is_unknown_and_its_reject_echoes_the_nonce() {
        let mut datagram = sealed(b"x");
        let Some(Datagram::Sealed { key, nonce }) = parse_header(&datagram) else {
            panic!()
        };
        let ring = KeyRing::parse(&"ab".repeat(32)).unwrap();
        assert_eq!(
            open(&ring, key, nonce, &mut datagram),
            Err(OpenError::UnknownKey)
        );
        let response = reject(nonce);
        assert!(response.len() < OVERHEAD, "a reject must not amplify");
        assert_eq!(parse_header(&response), Some(Datagram::Reject(NONCE)));
    }

    proptest! {
        #[test]
        fn garbage_is_never_opened(mut bytes in prop::collection::vec(any::<u8>(), 0..1300)) {
            prop_assert_eq!(opened(&mut bytes), None);
            if bytes.len() > 2 {
                bytes[..2].copy_from_slice(&[VERSION, SEALED]);
                prop_assert_eq!(opened(&mut bytes), None);
            }
        }
    }
}
