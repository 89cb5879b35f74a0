//! Classifies a request for the sample, in a few hundred instructions.

use std::net::IpAddr;

/// How many segments of a path tell requests apart, and how many bytes of it are read.
const SEGMENTS_MAX: usize = 4;
const PATH_BYTES_MAX: usize = 88;

/// The route, the method and host, the segments, and the client.
pub(super) const LEVELS_MAX: usize = SEGMENTS_MAX + 3;

/// The classes that a request belongs to, from coarse to fine. Each is a hash that covers those
/// before it. A collision only puts two requests in one class.
#[derive(Debug)]
pub(crate) struct Key {
    state: u64,
    levels: [u64; LEVELS_MAX],
    len: usize,
}

impl Key {
    #[inline]
    pub(super) fn new(seed: u64) -> Self {
        Self {
            state: seed,
            levels: [0; LEVELS_MAX],
            len: 0,
        }
    }

    #[inline]
    pub(super) fn levels(&self) -> &[u64] {
        &self.levels[..self.len]
    }

    #[inline]
    pub(crate) fn number(&mut self, number: u64) {
        let product = u128::from(self.state ^ number) * 0x9e37_79b9_7f4a_7c15;
        self.state = product as u64 ^ (product >> 64) as u64;
    }

    /// Overlapping loads avoid a loop over the last bytes.
    #[inline(always)]
    pub(crate) fn text(&mut self, text: &str) {
        let mut bytes = text.as_bytes();
        self.state = self.state.wrapping_add(bytes.len() as u64);
        while let Some((word, rest)) = bytes.split_first_chunk() {
            self.number(u64::from_le_bytes(*word));
            bytes = rest;
        }
        let half = |half: &[u8; 4]| u64::from(u32::from_le_bytes(*half));
        self.number(
            match (bytes.first_chunk(), bytes.last_chunk(), bytes.len()) {
                (Some(first), Some(last), _) => half(first) << 32 | half(last),
                (.., 0) => 0,
                (.., len) => half(&[bytes[0], bytes[len / 2], bytes[len - 1], 0]),
            },
        );
    }

    /// Ends a class. What is added next divides it further.
    #[inline]
    pub(crate) fn end_level(&mut self) {
        self.levels[self.len] = self.state;
        self.len += 1;
    }

    /// Adds a level for each of the first segments of a path. It reads eight bytes at a time.
    #[inline]
    pub(crate) fn path(&mut self, path: &str) {
        const ONES: u64 = u64::from_le_bytes([1; 8]);
        let len = path.len().min(PATH_BYTES_MAX);
        let mut padded = [b'/'; PATH_BYTES_MAX + 8];
        padded[..len].copy_from_slice(&path.as_bytes()[..len]);
        let (mut at, last) = (1, self.len + SEGMENTS_MAX);
        while at <= len
            && let Some(word) = padded[at..].first_chunk()
        {
            // Slashes become zero bytes, and the lowest set bit of `ends` is in the first of them.
            let word = u64::from_le_bytes(*word) ^ u64::from_le_bytes([b'/'; 8]);
            let ends = word.wrapping_sub(ONES) & !word & (ONES << 7);
            self.number(word & (ends ^ ends.wrapping_sub(1)));
            if ends == 0 {
                at += 8;
                continue;
            }
            self.end_level();
            if self.len == last {
                break;
            }
            at += ends.trailing_zeros() as usize / 8 + 1;
        }
    }

    /// Adds the last level. `variant` tells apart the programs at one address.
    #[inline]
    pub(crate) fn client(&mut self, address: IpAddr, variant: usize) {
        let address = match address {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
        };
        self.number(address ^ (variant as u64) << 32);
        self.end_level();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_share_a_level_for_each_common_segment() {
        let levels = |path: &str| {
            let mut key = Key::new(1);
            key.path(path);
            key.levels().to_vec()
        };
        let names = ["", ".", "a", "1234567", "12345678", "123456789", "é"];
        for (one, other) in names.iter().flat_map(|one| names.map(|other| (one, other))) {
            let first = levels(&format!("/{one}/{one}/a/b/c"));
            let second = levels(&format!("/{one}/{other}"));
            assert_eq!((first.len(), second.len()), (SEGMENTS_MAX, 2));
            assert_eq!(
                (first[0], first[1] == second[1]),
                (second[0], *one == other)
            );
        }
        assert_eq!(levels(&format!("/{}/b", "a".repeat(500))).len(), 1);
    }
}
