//! Encodes fields directly into the output.
//!
//! A value enters the dynamic table when it is seen for the second time, so request ids and other
//! unique values do not evict those that repeat. Only long values are Huffman-coded: for the others
//! that would save a fifth of a few bytes, and cost CPU on both sides.

use std::collections::VecDeque;

use http::{HeaderMap, HeaderName, HeaderValue, header};

use super::field::is_connection_specific;
use super::table::{FIRST_DYNAMIC, STATIC, TABLE_BYTES, field_size};
use super::{huffman, integer, qpack};

/// Values from this length are Huffman-coded. nginx applies its limit of 8 KiB to the coded length,
/// and closes the connection if it is exceeded.
const HUFFMAN_BYTES_MIN: usize = 1024;
/// A longer `Cookie` is split, to stay within servers' limits on the size of a field. A field for
/// every cookie would exceed their limits on the number of fields, such as Node's 128.
const COOKIE_BYTES_MAX: usize = 4000;

/// The sending side of a connection's compression state.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// Newest first.
    entries: VecDeque<Entry>,
    size: usize,
    capacity: usize,
    /// The lowest capacity since the last block, if it has changed.
    lowest_capacity: Option<usize>,
    /// The hashes of recent fields that were not indexed.
    seen: [u32; 64],
}

#[derive(Debug)]
struct Entry {
    name_hash: u32,
    value_hash: u32,
    name: Box<[u8]>,
    value: Box<[u8]>,
}

/// The index of what a table has of a field.
enum Found {
    Field(usize),
    Name(usize),
    Nothing,
}

impl Default for Encoder {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            size: 0,
            capacity: TABLE_BYTES,
            lowest_capacity: None,
            seen: [0; _],
        }
    }
}

impl Encoder {
    /// Applies the peer's SETTINGS_HEADER_TABLE_SIZE.
    pub(crate) fn limit_table(&mut self, bytes: usize) {
        let capacity = bytes.min(TABLE_BYTES);
        if capacity != self.capacity {
            self.capacity = capacity;
            self.lowest_capacity = Some(capacity.min(self.lowest_capacity.unwrap_or(capacity)));
            self.evict();
        }
    }

    pub(crate) fn start_block<'a>(&'a mut self, out: &'a mut Vec<u8>) -> FieldWriter<'a> {
        // RFC 7541, 4.2.
        if let Some(lowest) = self.lowest_capacity.take() {
            if lowest < self.capacity {
                integer::encode(out, 0x20, 5, lowest);
            }
            integer::encode(out, 0x20, 5, self.capacity);
        }
        FieldWriter {
            encoder: Some(self),
            out,
        }
    }

    fn encode(&mut self, out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
        let (name_hash, value_hash) = (hash(name), hash(value));
        let name_index = match self.find(name, name_hash, value, value_hash) {
            Found::Field(index) => return integer::encode(out, 0x80, 7, index),
            Found::Name(index) => index,
            Found::Nothing => 0,
        };
        let field_hash = name_hash.rotate_left(16) ^ value_hash;
        let seen = &mut self.seen[field_hash as usize % 64];
        let is_repeated = std::mem::replace(seen, field_hash) == field_hash;
        let size = field_size(name, value);
        // A new name is worth an entry even if its values never repeat.
        if !(is_repeated || name_index == 0) || size > self.capacity / 2 {
            integer::encode(out, 0, 4, name_index);
            return literal(out, name_index, name, value);
        }
        integer::encode(out, 0x40, 6, name_index);
        literal(out, name_index, name, value);
        self.size += size;
        self.entries.push_front(Entry {
            name_hash,
            value_hash,
            name: name.into(),
            value: value.into(),
        });
        self.evict();
    }

    fn find(&self, name: &[u8], name_hash: u32, value: &[u8], value_hash: u32) -> Found {
        let mut named = None;
        for (at, entry) in self.entries.iter().enumerate() {
            if entry.name_hash != name_hash {
                continue;
            }
            if entry.value_hash == value_hash && *entry.value == *value && *entry.name == *name {
                return Found::Field(FIRST_DYNAMIC + at);
            }
            named.get_or_insert(at);
        }
        match named {
            Some(at) if *self.entries[at].name == *name => Found::Name(FIRST_DYNAMIC + at),
            _ => find_static(name, value),
        }
    }

    fn evict(&mut self) {
        while self.size > self.capacity
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= field_size(&oldest.name, &oldest.value);
        }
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
    pub fn add(&mut self, name: &str, value: &[u8]) {
        debug_assert!(
            !name.bytes().any(|byte| byte.is_ascii_uppercase()),
            "{name}"
        );
        // Some peers end the connection for padding (RFC 9113, 8.2.1), which a filter may add.
        let value = value.trim_ascii();
        match &mut self.encoder {
            _ if is_secret(name, value) => self.add_secret(name.as_bytes(), value),
            Some(encoder) => encoder.encode(self.out, name.as_bytes(), value),
            None => qpack::encode(self.out, name.as_bytes(), value, false),
        }
    }

    /// Adds a received field, unless HTTP/2 forbids it.
    pub fn forward(&mut self, name: &HeaderName, value: &HeaderValue) {
        if is_connection_specific(name, value.as_bytes()) {
            return;
        }
        if name == header::COOKIE {
            return self.add_cookies(value.as_bytes());
        }
        match value.is_sensitive() {
            true => self.add_secret(name.as_str().as_bytes(), value.as_bytes()),
            false => self.add(name.as_str(), value.as_bytes()),
        }
    }

    /// Forwards each of `fields`.
    pub fn forward_all(&mut self, fields: &HeaderMap) {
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
            self.add("cookie", &rest[..at]);
            rest = &rest[at + 2..];
        }
        self.add("cookie", rest);
    }

    fn add_secret(&mut self, name: &[u8], value: &[u8]) {
        if self.encoder.is_none() {
            return qpack::encode(self.out, name, value, true);
        }
        let name_index = match find_static(name, value) {
            Found::Field(index) | Found::Name(index) => index,
            Found::Nothing => 0,
        };
        integer::encode(self.out, 0x10, 4, name_index);
        literal(self.out, name_index, name, value);
    }
}

/// Clients share upstream connections, so one could confirm a guess at another's indexed
/// credentials from the size of its own request (RFC 7541, 7.1).
fn is_secret(name: &str, value: &[u8]) -> bool {
    match name {
        "authorization" | "proxy-authorization" | "cookie" | "set-cookie" => true,
        ":path" => value.contains(&b'?'),
        _ => false,
    }
}

fn find_static(name: &[u8], value: &[u8]) -> Found {
    let is_named = |entry: &(&str, &str)| entry.0.as_bytes() == name;
    let Some(first) = STATIC.iter().position(is_named) else {
        return Found::Nothing;
    };
    let mut named = STATIC[first..].iter().take_while(|entry| is_named(entry));
    match named.position(|entry| entry.1.as_bytes() == value) {
        Some(offset) => Found::Field(first + offset + 1),
        None => Found::Name(first + 1),
    }
}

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
