//! Encodes node-local records: bincode in a frame with a format version and a checksum.
//!
//! Anything that other nodes read is protobuf instead. bincode has no field tags, so any change to
//! a record's fields or their order needs a new format version.
//!
//! ```text
//! magic 4 | version u16 | crc32 u32 | bincode body      integers little endian
//! ```

use bincode::config::Configuration;
use bincode::{Decode, Encode};

const FRAME_BYTES: usize = 10;

/// Allocation limit for `decode`, so that a corrupt length cannot exhaust memory. Far above the
/// size of any real record.
const BODY_BYTES_MAX: usize = 64 * 1024 * 1024;

const BINCODE: Configuration<
    bincode::config::LittleEndian,
    bincode::config::Varint,
    bincode::config::Limit<BODY_BYTES_MAX>,
> = bincode::config::standard().with_limit::<BODY_BYTES_MAX>();

/// A record type, and the newest version of it that this binary reads and writes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Format {
    pub(crate) magic: [u8; 4],
    pub(crate) version: u16,
}

/// An error from decoding a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CodecError {
    /// The bytes are not a record of this type.
    #[error("not a record of the expected type")]
    WrongMagic,
    /// Written by a newer binary.
    #[error("format version {found} is newer than {known}, the newest that this binary supports")]
    Newer { found: u16, known: u16 },
    /// The bytes changed after they were written.
    #[error("checksum mismatch")]
    Checksum,
    /// The checksum matches but the body does not decode: a bug in the writer.
    #[error("failed to decode the record: {0}")]
    Malformed(String),
}

/// Frames and encodes one record.
pub(crate) fn encode<T: Encode>(format: Format, value: &T) -> Vec<u8> {
    let mut bytes = vec![0; FRAME_BYTES];
    bytes[..4].copy_from_slice(&format.magic);
    bytes[4..6].copy_from_slice(&format.version.to_le_bytes());
    bincode::encode_into_std_write(value, &mut bytes, BINCODE)
        .expect("encoding into a Vec cannot fail");
    let checksum = checksum(&bytes);
    bytes[6..FRAME_BYTES].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Decodes a record written by [`encode`].
pub(crate) fn decode<T: Decode<()>>(format: Format, bytes: &[u8]) -> Result<T, CodecError> {
    if bytes.len() < FRAME_BYTES || bytes[..4] != format.magic {
        return Err(CodecError::WrongMagic);
    }
    // Verify the checksum first, so that a corrupt version is not reported as a newer format.
    if bytes[6..FRAME_BYTES] != checksum(bytes).to_le_bytes() {
        return Err(CodecError::Checksum);
    }
    let found = u16::from_le_bytes([bytes[4], bytes[5]]);
    if found > format.version {
        return Err(CodecError::Newer {
            found,
            known: format.version,
        });
    }
    match bincode::decode_from_slice(&bytes[FRAME_BYTES..], BINCODE) {
        Ok((value, read)) if read == bytes.len() - FRAME_BYTES => Ok(value),
        Ok(_) => Err(CodecError::Malformed("trailing bytes".to_owned())),
        Err(error) => Err(CodecError::Malformed(error.to_string())),
    }
}

fn checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..6]);
    hasher.update(&bytes[FRAME_BYTES..]);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT: Format = Format {
        magic: *b"TEST",
        version: 3,
    };

    #[derive(Debug, PartialEq, Encode, Decode)]
    struct Sample {
        number: u64,
        text: Option<String>,
    }

    fn sample() -> Sample {
        Sample {
            number: 300,
            text: Some("x".to_owned()),
        }
    }

    #[test]
    fn a_record_round_trips() {
        assert_eq!(decode(FORMAT, &encode(FORMAT, &sample())), Ok(sample()));
    }

    #[test]
    fn detects_every_bit_flip_and_truncation() {
        let good = encode(FORMAT, &sample());
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert!(
                    decode::<Sample>(FORMAT, &bad).is_err(),
                    "byte {at} bit {bit}"
                );
            }
            assert!(
                decode::<Sample>(FORMAT, &good[..at]).is_err(),
                "cut at {at}"
            );
        }
    }

    #[test]
    fn distinguishes_a_newer_version_from_corruption() {
        let newer = encode(
            Format {
                version: 4,
                ..FORMAT
            },
            &sample(),
        );
        assert_eq!(
            decode::<Sample>(FORMAT, &newer),
            Err(CodecError::Newer { found: 4, known: 3 })
        );
    }
}
