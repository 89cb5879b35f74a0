//! Verifies MD5-crypt hashes. `$1$` and Apache's `$apr1$` differ only in that prefix.

use md5::{Digest, Md5};
use subtle::ConstantTimeEq;

const ROUNDS: u32 = 1000;
const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The order in which the digest's bytes are encoded, from the least significant.
const BYTE_ORDER: [usize; 16] = [12, 6, 0, 13, 7, 1, 14, 8, 2, 15, 9, 3, 5, 10, 4, 11];

/// Whether `hash`, in the form `$id$salt$digest`, is that of `password`.
pub(super) fn verify(password: &[u8], hash: &str) -> bool {
    let ["", id, salt, expected] = hash.split('$').collect::<Vec<_>>()[..] else {
        return false;
    };
    let digest = digest(password, id, salt.as_bytes());
    let bits = u128::from_le_bytes(BYTE_ORDER.map(|index| digest[index]));
    let encoded: [u8; 22] =
        std::array::from_fn(|index| ALPHABET[((bits >> (6 * index)) & 63) as usize]);
    encoded[..].ct_eq(expected.as_bytes()).into()
}

fn digest(password: &[u8], id: &str, salt: &[u8]) -> [u8; 16] {
    let filler = md5(&[password, salt, password]).into_iter().cycle();
    let filler: Vec<u8> = filler.take(password.len()).collect();
    let length_bits: Vec<u8> = (0..usize::BITS - password.len().leading_zeros())
        .map(|bit| match (password.len() >> bit) & 1 {
            0 => password[0],
            _ => 0,
        })
        .collect();
    let initial = md5(&[
        password,
        b"$",
        id.as_bytes(),
        b"$",
        salt,
        &filler,
        &length_bits,
    ]);
    (0..ROUNDS).fold(initial, |previous, round| {
        let salt = if round % 3 == 0 { &[] } else { salt };
        let middle = if round % 7 == 0 { &[] } else { password };
        match round % 2 {
            0 => md5(&[&previous, salt, middle, password]),
            _ => md5(&[password, salt, middle, &previous]),
        }
    })
}

fn md5(parts: &[&[u8]]) -> [u8; 16] {
    parts
        .iter()
        .fold(Md5::new(), Md5::chain_update)
        .finalize()
        .into()
}
