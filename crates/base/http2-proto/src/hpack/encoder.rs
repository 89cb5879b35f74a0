//! Encodes fields directly into the output.
//!
//! A value enters the dynamic table when it is seen for the second time, so request ids and other
//! unique values do not evict those that repeat. Only long values are Huffman-coded: for the others
//! that would save a fifth of a few bytes, and cost CPU on both sides.

use http_head::{Key, Token, TokenSet, ValidName, ValidValue};

use super::field::{Pseudo, is_connection_specific};
use super::table::{FIELD_OVERHEAD, FIRST_DYNAMIC, STATIC, TABLE_BYTES, Table};
use super::{huffman, integer, qpack};

/// Values from this length are Huffman-coded. nginx applies its limit of 8 KiB to the coded length,
/// and closes the connection if it is exceeded.
const HUFFMAN_BYTES_MIN: usize = 1024;
/// A longer `Cookie` is split, to stay within servers' limits on the size of a field. A field for
/// every cookie would exceed their limits on the number of fields, such as Node's 128.
const COOKIE_BYTES_MAX: usize = 4000;

/// Each token and each pseudo-header has a slot of its own. The other names share the rest.
const OWN_SLOTS: usize = Token::COUNT + Pseudo::COUNT;
const SHARED_SLOTS: usize = 32;
const SLOTS: usize = OWN_SLOTS + SHARED_SLOTS;

/// For each slot, its first index in the static table or 0, and how many values it has there.
const STATIC_RUNS: [(u8, u8); SLOTS] = {
    let (mut runs, mut index) = ([(0, 0); SLOTS], STATIC.len());
    while index > 0 {
        let (name, value) = STATIC[index - 1];
        if let Some(slot) = own_slot(Token::of(name.as_bytes()), name.as_bytes()) {
            runs[slot] = (index as u8, runs[slot].1 + !value.is_empty() as u8);
        }
        index -= 1;
    }
    runs
};

#[inline]
const fn own_slot(token: Option<Token>, name: &[u8]) -> Option<usize> {
    if let Some(token) = token {
        return Some(token as usize);
    }
    match Pseudo::of(name) {
        Some(pseudo) => Some(Token::COUNT + pseudo as usize),
        None => None,
    }
}

/// The sending side of a connection's compression state.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// The bytes of an entry are its name and its value.
    table: Table<Entry>,
    /// The number of the newest entry. Numbers wrap around, and a table holds at most 128 entries.
    newest: u8,
    /// The number of each slot's newest entry. It is stale if that has been evicted.
    newest_of: [u8; SLOTS],
    /// The lowest capacity since the last block, if it has changed.
    lowest_capacity: Option<usize>,
    /// The hashes of recent fields that were not indexed.
    seen: [u32; 64],
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    slot: u8,
    /// How much older the slot's previous entry is. At least 1.
    gap: u8,
    name_len: u16,
}

impl Default for Encoder {
    fn default() -> Self {
        Self {
            table: Table::default(),
            newest: 0,
            newest_of: [0; _],
            lowest_capacity: None,
            seen: [0; _],
        }
    }
}

impl Encoder {
    /// Applies the peer's SETTINGS_HEADER_TABLE_SIZE.
    pub(crate) fn limit_table(&mut self, bytes: usize) {
        let capacity = bytes.min(TABLE_BYTES);
        if capacity != self.table.capacity() {
            self.table.set_capacity(capacity);
            self.lowest_capacity = Some(capacity.min(self.lowest_capacity.unwrap_or(capacity)));
        }
    }

    #[inline(always)]
    pub(crate) fn start_block<'a>(&'a mut self, out: &'a mut Vec<u8>) -> FieldWriter<'a> {
        // RFC 7541, 4.2.
        if let Some(lowest) = self.lowest_capacity.take() {
            if lowest < self.table.capacity() {
                integer::encode(out, 0x20, 5, lowest);
            }
            integer::encode(out, 0x20, 5, self.table.capacity());
        }
        FieldWriter {
            encoder: Some(self),
            out,
        }
    }

    /// The index of the field if it is the usual one of its slot, as most are.
    #[inline(always)]
    fn latest(&self, slot: usize, value: &[u8]) -> Option<usize> {
        if slot >= Token::COUNT {
            let (first, values) = *STATIC_RUNS[..OWN_SLOTS].get(slot)?;
            if values > 0 && STATIC[usize::from(first) - 1].1.as_bytes() == value {
                return Some(first.into());
            }
        }
        let age = usize::from(self.newest.wrapping_sub(self.newest_of[slot]));
        let (entry, bytes) = self.table.get(age)?;
        (usize::from(entry.slot) == slot && bytes.get(entry.name_len.into()..) == Some(value))
            .then_some(FIRST_DYNAMIC + age)
    }

    /// The index of the field. Otherwise the error is that of its name, or 0.
    #[inline]
    fn find(&self, slot: usize, name: &[u8], value: &[u8]) -> Result<usize, usize> {
        let (first, values) = STATIC_RUNS[slot];
        let mut name_index = usize::from(first);
        for index in name_index..name_index + usize::from(values) {
            if STATIC[index - 1].1.as_bytes() == value {
                return Ok(index);
            }
        }
        let mut age = usize::from(self.newest.wrapping_sub(self.newest_of[slot]));
        while let Some((entry, bytes)) = self.table.get(age)
            && usize::from(entry.slot) == slot
        {
            let (own_name, own_value) = bytes.split_at(entry.name_len.into());
            if slot < OWN_SLOTS || own_name == name {
                if own_value == value {
                    return Ok(FIRST_DYNAMIC + age);
                }
                if name_index == 0 {
                    name_index = FIRST_DYNAMIC + age;
                }
            }
            age += usize::from(entry.gap);
        }
        Err(name_index)
    }

    /// Appends a field that is in neither table.
    #[inline(never)]
    fn encode_new(
        &mut self,
        out: &mut Vec<u8>,
        slot: usize,
        name_index: usize,
        name: &[u8],
        value: &[u8],
    ) {
        let field_hash = hash(value) ^ slot as u32;
        let seen = &mut self.seen[field_hash as usize % 64];
        let is_repeated = std::mem::replace(seen, field_hash) == field_hash;
        let size = name.len() + value.len() + FIELD_OVERHEAD;
        // A new name is worth an entry even if its values never repeat.
        if !(is_repeated || name_index == 0) || size > self.table.capacity() / 2 {
            integer::encode(out, 0, 4, name_index);
            return literal(out, name_index, name, value);
        }
        integer::encode(out, 0x40, 6, name_index);
        literal(out, name_index, name, value);
        self.newest = self.newest.wrapping_add(1);
        let previous = std::mem::replace(&mut self.newest_of[slot], self.newest);
        let entry = Entry {
            slot: slot as u8,
            gap: self.newest.wrapping_sub(previous).max(1),
            name_len: name.len() as u16,
        };
        self.table.insert(entry, &[name, value].concat(), size);
    }
}

/// Adds fields to a header block.
#[derive(Debug)]
pub struct FieldWriter<'a> {
    /// `None` for QPACK.
    encoder: Option<&'a mut Encoder>,
    out: &'a mut Vec<u8>,
}

impl<'a> FieldWriter<'a> {
    /// Starts an HTTP/3 field section at the end of `out`.
    pub fn qpack(out: &'a mut Vec<u8>) -> Self {
        out.extend_from_slice(&qpack::PREFIX);
        Self { encoder: None, out }
    }

    /// Adds a field. The name must be in lower case, and the field allowed in HTTP/2.
    #[inline(always)]
    pub fn add(&mut self, name: impl Key, value: &[u8]) {
        let token = name.token();
        self.encode(token, name.name_bytes(), value, SECRETS.contains(token));
    }

    /// Adds a pseudo-header.
    #[inline(always)]
    pub fn add_pseudo(&mut self, name: &'static str, value: &str) {
        // A query may hold credentials.
        self.encode(
            None,
            name.as_bytes(),
            value.as_bytes(),
            name == ":path" && value.contains('?'),
        );
    }

    /// Adds a received field, unless HTTP/2 forbids it.
    #[inline(always)]
    pub fn forward(&mut self, name: impl ValidName, value: impl ValidValue) {
        let (token, value) = (name.token(), value.as_value());
        if token == Some(Token::Cookie) {
            self.add_cookies(value.as_bytes());
        } else if !is_connection_specific(token, value.as_bytes()) {
            let is_secret = value.is_sensitive() | SECRETS.contains(token);
            self.encode(token, name.name_bytes(), value.as_bytes(), is_secret);
        }
    }

    /// Forwards each of `fields`.
    pub fn forward_all(
        &mut self,
        fields: impl IntoIterator<Item = (impl ValidName, impl ValidValue)>,
    ) {
        for (name, value) in fields {
            self.forward(name, value);
        }
    }

    /// The receiver joins the fields with the separator at which they are split (RFC 9113, 8.2.3).
    fn add_cookies(&mut self, mut rest: &[u8]) {
        let is_separator = |pair: &[u8]| pair == b"; ";
        while rest.len() > COOKIE_BYTES_MAX {
            let last_within = rest[..COOKIE_BYTES_MAX].windows(2).rposition(is_separator);
            let Some(at) = last_within.or_else(|| rest.windows(2).position(is_separator)) else {
                break;
            };
            self.add(Token::Cookie, &rest[..at]);
            rest = &rest[at + 2..];
        }
        self.add(Token::Cookie, rest);
    }

    #[inline(always)]
    fn encode(&mut self, token: Option<Token>, name: &[u8], value: &[u8], is_secret: bool) {
        debug_assert!(
            !name.iter().any(u8::is_ascii_uppercase),
            "{}",
            name.escape_ascii()
        );
        let slot =
            own_slot(token, name).unwrap_or_else(|| OWN_SLOTS + hash(name) as usize % SHARED_SLOTS);
        match is_secret {
            true => self.encode_secret(slot, name, value),
            false => self.encode_public(slot, name, value),
        }
    }

    #[inline(always)]
    fn encode_public(&mut self, slot: usize, name: &[u8], value: &[u8]) {
        match self
            .encoder
            .as_ref()
            .and_then(|encoder| encoder.latest(slot, value))
        {
            Some(index) => integer::encode(self.out, 0x80, 7, index),
            None => self.encode_changed(slot, name, value),
        }
    }

    fn encode_changed(&mut self, slot: usize, name: &[u8], value: &[u8]) {
        // Some peers end the connection for padding (RFC 9113, 8.2.1), which a filter may add.
        let value = value.trim_ascii();
        let Some(encoder) = &mut self.encoder else {
            return qpack::encode(self.out, name, value, false);
        };
        match encoder.find(slot, name, value) {
            Ok(index) => integer::encode(self.out, 0x80, 7, index),
            Err(name_index) => encoder.encode_new(self.out, slot, name_index, name, value),
        }
    }

    fn encode_secret(&mut self, slot: usize, name: &[u8], value: &[u8]) {
        let value = value.trim_ascii();
        if self.encoder.is_none() {
            return qpack::encode(self.out, name, value, true);
        }
        let name_index = STATIC_RUNS[slot].0.into();
        integer::encode(self.out, 0x10, 4, name_index);
        literal(self.out, name_index, name, value);
    }
}

/// Clients share upstream connections, so one could confirm a guess at another's indexed
/// credentials from the size of its own request (RFC 7541, 7.1).
const SECRETS: TokenSet = TokenSet::of(&[
    Token::Authorization,
    Token::ProxyAuthorization,
    Token::Cookie,
    Token::SetCookie,
]);

/// Appends the strings of a literal field.
fn literal(out: &mut Vec<u8>, name_index: usize, name: &[u8], value: &[u8]) {
    if name_index == 0 {
        integer::encode(out, 0, 7, name.len());
        out.extend_from_slice(name);
    }
    let coded = (value.len() >= HUFFMAN_BYTES_MIN).then(|| huffman::encoded_len(value));
    if let Some(length) = coded.filter(|length| *length < value.len()) {
        integer::encode(out, 0x80, 7, length);
        huffman::encode(value, out);
    } else {
        integer::encode(out, 0, 7, value.len());
        out.extend_from_slice(value);
    }
}

/// Hashes only the length and both ends. A collision costs a comparison, or a needless entry.
fn hash(bytes: &[u8]) -> u32 {
    let ends = match (bytes.first_chunk(), bytes.last_chunk()) {
        (Some(first), Some(last)) => {
            u64::from_le_bytes(*first).rotate_left(29) ^ u64::from_le_bytes(*last)
        }
        _ => bytes
            .iter()
            .fold(0, |ends, byte| ends << 8 | u64::from(*byte)),
    };
    let folded = (ends ^ ends >> 32).wrapping_add(bytes.len() as u64);
    (folded.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}
