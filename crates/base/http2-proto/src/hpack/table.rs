//! What the encoder and the decoder agree on: the static and the dynamic table.

use std::collections::VecDeque;

/// The size of each dynamic table. It is the default, so no setting is needed.
pub(super) const TABLE_BYTES: usize = 4096;

/// The fields with the indices 1 to 61 (RFC 7541, appendix A).
pub(super) const STATIC: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// The index of the newest entry of a dynamic table.
pub(super) const FIRST_DYNAMIC: usize = 62;

/// What a field counts in a table and in a header list, besides its name and value (RFC 7541, 4.1).
pub(super) const FIELD_OVERHEAD: usize = 32;

/// A dynamic table. The bytes of all entries share one buffer, and `T` describes each.
#[derive(Debug)]
pub(super) struct Table<T> {
    /// Newest first.
    entries: VecDeque<Entry<T>>,
    /// Oldest first, after those of some evicted entries.
    bytes: Vec<u8>,
    size: usize,
    capacity: usize,
}

#[derive(Debug)]
struct Entry<T> {
    start: u16,
    len: u16,
    size: u16,
    description: T,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: Vec::new(),
            size: 0,
            capacity: TABLE_BYTES,
        }
    }
}

impl<T: Copy> Table<T> {
    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// `capacity` is at most [`TABLE_BYTES`].
    pub(super) fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
        self.evict(0);
    }

    /// The entry that has `age` newer ones.
    #[inline]
    pub(super) fn get(&self, age: usize) -> Option<(T, &[u8])> {
        let entry = self.entries.get(age)?;
        let start = usize::from(entry.start);
        Some((
            entry.description,
            &self.bytes[start..start + usize::from(entry.len)],
        ))
    }

    /// `size` is at least the length of `bytes`. One that does not fit empties the table (RFC 7541, 4.4).
    #[inline(always)]
    pub(super) fn insert(&mut self, description: T, bytes: &[u8], size: usize) {
        self.evict(size);
        if size > self.capacity {
            return;
        }
        if self.bytes.len() + bytes.len() > self.bytes.capacity() {
            self.make_capacity(bytes.len());
        }
        let (start, len) = (self.bytes.len() as u16, bytes.len() as u16);
        self.bytes.extend_from_slice(bytes);
        self.size += size;
        self.entries.push_front(Entry {
            start,
            len,
            size: size as u16,
            description,
        });
    }

    fn evict(&mut self, needed: usize) {
        while self.size + needed > self.capacity
            && let Some(oldest) = self.entries.pop_back()
        {
            self.size -= usize::from(oldest.size);
        }
    }

    /// Drops the evicted bytes. As many as it moves can be added before it runs again.
    #[cold]
    fn make_capacity(&mut self, needed: usize) {
        let evicted = self
            .entries
            .back()
            .map_or(self.bytes.len() as u16, |oldest| oldest.start);
        self.bytes.drain(..usize::from(evicted));
        self.entries
            .iter_mut()
            .for_each(|entry| entry.start -= evicted);
        self.bytes.reserve_exact(self.bytes.len() + needed);
    }
}
