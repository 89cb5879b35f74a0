//! An image that has checksums in place of the applications' values.
//!
//! Building one verifies a backup as a restore would, without the memory for those values.

use bytes::{Buf, Bytes};
use crc32fast::Hasher;
use model::is_application_key;

use crate::image::Image;

/// An image whose values have all passed through [`Outline::abridge`].
#[derive(Debug)]
pub struct Outline(pub Image);

impl Outline {
    /// Replaces an application's value with its checksum and length.
    pub fn abridge(key: &[u8], value: &mut Bytes) {
        if is_abridged(key, value) {
            let (checksum, length) = (crc32fast::hash(value), value.len() as u64);
            *value = [&checksum.to_be_bytes()[..], &length.to_be_bytes()]
                .concat()
                .into();
        }
    }

    /// The [`Image::hash`] of the complete image, at its newest revision.
    pub fn hash(&self) -> u32 {
        self.0.hash_with(self.0.revision(), |hasher, kv| {
            let mut value = kv.value();
            let (checksum, length) = match is_abridged(kv.key(), value) {
                true => (value.get_u32(), value.get_u64()),
                false => (crc32fast::hash(value), value.len() as u64),
            };
            hasher.update(&length.to_le_bytes());
            hasher.combine(&Hasher::new_with_initial_len(checksum, length));
        })
    }
}

fn is_abridged(key: &[u8], value: &[u8]) -> bool {
    is_application_key(key) && !value.is_empty()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::{Command, DeleteOp, KeyRange, Machine, Proposal, PutOp};

    const KEYS: &[&str] = &["a", "b", "/skein/keys/a", "/skein/endpoints/a"];

    proptest! {
        #[test]
        fn an_outline_has_the_hash_of_its_image(
            steps in vec((0..5, select(KEYS), vec(any::<u8>(), 0..20)), 0..20),
        ) {
            let mut machine = Machine::new();
            for (step, key, value) in steps {
                machine.apply(&Proposal::new(match step {
                    0 => Command::Delete(DeleteOp::new(KeyRange::key(key))),
                    1 => Command::Compact { revision: machine.image().revision() },
                    _ => Command::Put(PutOp::new(key, value)),
                }));
            }
            let image = machine.image();
            let abridged = image.key_values().map(|kv| {
                let mut kv = kv.unpack();
                Outline::abridge(&kv.key, &mut kv.value);
                kv
            });
            let outline = Outline(Image::from_key_values(image.meta(), abridged, []).unwrap());
            prop_assert_eq!(outline.hash(), image.hash(image.revision()));
            prop_assert_eq!(outline.0.get(KEYS[3].as_bytes()), image.get(KEYS[3].as_bytes()));
        }
    }
}
