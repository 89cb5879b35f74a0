//! Groups the keys with a prefix into one page of keys and folders, with a bounded amount of work.
//!
//! etcd's API has no folders, so each read starts after the last folder found. Whatever its limit,
//! a read makes the server count its whole range, so large ranges are read in narrower parts.
//! Skein's own keys are left out unless the prefix asks for them.

use std::ops::Range;

use bytes::Bytes;
use model::{RESERVED_PREFIX, SERVICE_KEYS_PREFIX};
use store_api::etcdserverpb::{RangeRequest, RangeResponse};
use store_api::mvccpb::KeyValue;
use store_client::prefix_end;

/// The longest name that fits in a URL. Longer names that start alike share a row.
pub(super) const NAME_BYTES_MAX: usize = 4096;
const ROWS_MAX: usize = 100;
/// A page ends early after this many reads, or once the server has counted `COUNTED_MAX` keys.
const READS_MAX: usize = 50;
const COUNTED_MAX: i64 = 5_000_000;
/// Counting more keys than this costs more than another read.
const LARGE_RANGE: i64 = 10_000;

/// What a row's name stands for.
pub(super) enum Kind {
    Key(KeyValue),
    Folder,
    TooLong,
}

pub(super) struct Row {
    /// Includes the prefix.
    pub(super) name: Bytes,
    pub(super) kind: Kind,
}

/// A page in progress: pass the response to each [`Self::request`] to [`Self::add`].
pub(super) struct Listing {
    pub(super) rows: Vec<Row>,
    prefix_bytes: usize,
    /// The ranges that get no rows. They lie within the prefix, and after the first cursor.
    pub(super) hidden: Vec<Range<Bytes>>,
    /// The lowest key that is not covered yet.
    cursor: Bytes,
    /// Ever longer prefixes of `cursor`. The last bounds the next read; none is left at the end.
    windows: Vec<Bytes>,
    reads: usize,
    counted: i64,
}

impl Listing {
    pub(super) fn new(prefix: Bytes, from: Bytes) -> Self {
        // etcd rejects an empty key.
        let cursor = from.max(prefix.clone()).max(Bytes::from_static(b"\0"));
        Self {
            rows: Vec::new(),
            prefix_bytes: prefix.len(),
            hidden: hidden_ranges(&prefix, &cursor),
            windows: Vec::from_iter(cursor.starts_with(&prefix).then_some(prefix)),
            cursor,
            reads: 0,
            counted: 0,
        }
    }

    /// The next read, or `None` if the page is complete.
    pub(super) fn request(&self) -> Option<RangeRequest> {
        if self.rows.len() >= ROWS_MAX || self.reads >= READS_MAX || self.counted >= COUNTED_MAX {
            return None;
        }
        Some(RangeRequest {
            key: self.cursor.clone(),
            range_end: prefix_end(self.windows.last()?),
            limit: ROWS_MAX as i64,
            keys_only: true,
            ..Default::default()
        })
    }

    pub(super) fn add(&mut self, response: RangeResponse) {
        self.reads += 1;
        self.counted += response.count;
        let depth = self.windows.len();
        for kv in response.kvs {
            if kv.key < self.cursor {
                continue;
            }
            if self.rows.len() >= ROWS_MAX || self.windows.is_empty() {
                return;
            }
            self.push(kv);
        }
        if !response.more {
            self.windows.truncate(depth.saturating_sub(1));
        } else if let ([.., before, last], Some(window)) = (&self.rows[..], self.windows.last())
            && response.count > LARGE_RANGE
        {
            // The next names probably start as the last two do.
            let pairs = before.name.iter().zip(&last.name);
            let shared = last.name.slice(..pairs.take_while(|(a, b)| a == b).count());
            if shared.len() > window.len() && self.cursor.starts_with(&shared) {
                self.windows.push(shared);
            }
        }
    }

    /// Where the next page starts, if there may be one.
    pub(super) fn next_page(&self) -> Option<&Bytes> {
        self.windows.first().map(|_| &self.cursor)
    }

    fn push(&mut self, kv: KeyValue) {
        if let Some(range) = self.hidden.iter().find(|range| range.contains(&kv.key)) {
            self.cursor = range.end.clone();
            self.windows
                .retain(|window| self.cursor.starts_with(window));
            return;
        }
        let start = &kv.key[..kv.key.len().min(NAME_BYTES_MAX)];
        let mut slash = (self.prefix_bytes..start.len()).find(|&index| start[index] == b'/');
        // A folder for the reserved prefix would lead to the hidden keys.
        if !self.hidden.is_empty()
            && slash.is_some_and(|index| &start[..=index] == RESERVED_PREFIX.as_bytes())
        {
            slash = Some(SERVICE_KEYS_PREFIX.len() - 1);
        }
        // A copy, so that the row does not keep the whole response in memory.
        let name = Bytes::copy_from_slice(slash.map_or(start, |index| &start[..=index]));
        let kind = match slash {
            Some(_) => Kind::Folder,
            None if name.len() < kv.key.len() => Kind::TooLong,
            None => Kind::Key(KeyValue {
                key: name.clone(),
                ..kv
            }),
        };
        self.cursor = match kind {
            Kind::Key(_) => [&name[..], b"\0"].concat().into(),
            Kind::Folder | Kind::TooLong => prefix_end(&name),
        };
        // After the highest possible name, `prefix_end` wraps around.
        self.windows
            .retain(|window| self.cursor > name && self.cursor.starts_with(window));
        self.rows.push(Row { name, kind });
    }
}

/// Skein's own keys from `cursor` on, if `prefix` covers them without naming them.
fn hidden_ranges(prefix: &[u8], cursor: &Bytes) -> Vec<Range<Bytes>> {
    let [own, services] = [RESERVED_PREFIX, SERVICE_KEYS_PREFIX].map(Bytes::from);
    // With or without its last slash, the reserved prefix names them.
    if !own.starts_with(prefix) || prefix.len() + 1 >= own.len() || !cursor.starts_with(prefix) {
        return Vec::new();
    }
    let after = prefix_end(&services)..prefix_end(&own);
    let ranges = [own..services, after].map(|range| range.start.max(cursor.clone())..range.end);
    Vec::from_iter(ranges.into_iter().filter(|range| !range.is_empty()))
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    /// Lists the sorted `keys` from a store that returns one key per read, and counts it 1,000 times.
    fn pages(keys: &[Vec<u8>], prefix: &[u8]) -> Vec<Vec<Bytes>> {
        let (mut pages, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(from) = next {
            let mut listing = Listing::new(prefix.to_vec().into(), from);
            while let Some(request) = listing.request() {
                assert!(request.key.starts_with(prefix) && request.keys_only);
                let index = |bound: &[u8]| keys.partition_point(|key| key.as_slice() < bound);
                let found = match &request.range_end[..] {
                    b"\0" => &keys[index(&request.key)..],
                    end => &keys[index(&request.key)..index(end)],
                };
                let kv = |key: &Vec<u8>| KeyValue {
                    key: key.clone().into(),
                    ..Default::default()
                };
                listing.add(RangeResponse {
                    header: None,
                    kvs: found.iter().take(1).map(kv).collect(),
                    more: found.len() > 1,
                    count: found.len() as i64 * 1000,
                });
            }
            next = listing.next_page().cloned();
            pages.push(listing.rows.into_iter().map(|row| row.name).collect());
        }
        pages
    }

    proptest! {
        #[test]
        fn the_pages_hold_every_key_or_its_folder_once(
            keys in btree_set(vec(select(b"\0/0a\xff".to_vec()), 1..6), 0..120),
            prefix in vec(select(b"\0/a\xff".to_vec()), 0..2),
        ) {
            let keys = Vec::from_iter(keys);
            let mut expected = Vec::new();
            for rest in keys.iter().filter_map(|key| key.strip_prefix(&prefix[..])) {
                let name = rest.split_inclusive(|&byte| byte == b'/').next().unwrap_or_default();
                expected.push(Bytes::from([&prefix[..], name].concat()));
            }
            expected.dedup();
            prop_assert_eq!(pages(&keys, &prefix).concat(), expected);
        }
    }

    #[test]
    fn a_million_keys_in_a_thousand_folders_give_useful_pages() {
        let keys = Vec::from_iter((0..1000).map(|n| format!("app-{n:03}/k").into_bytes()));
        let pages = pages(&keys, b"");
        assert_eq!(pages.concat().len(), 1000);
        assert!((20..30).contains(&pages.len()), "{}", pages.len());
    }

    #[test]
    fn the_keys_of_skein_are_listed_only_on_request() {
        let names = |keys: &[&str], prefix: &str| {
            let keys = Vec::from_iter(keys.iter().map(|key| key.as_bytes().to_vec()));
            pages(&keys, prefix.as_bytes()).concat()
        };
        let own = [
            "/skein/config/a",
            "/skein/config/b",
            "/skein/modules/a",
            "a",
        ];
        assert_eq!(names(&own, ""), ["a"]);
        assert_eq!(names(&own, "/skein"), ["/skein/"]);
        assert_eq!(
            names(&own, "/skein/"),
            ["/skein/config/", "/skein/modules/"]
        );
        let mixed = [
            "/skein/config/a",
            "/skein/keys/a/b",
            "/skein/modules/a",
            "/skein0",
        ];
        assert_eq!(names(&mixed, ""), ["/"]);
        assert_eq!(names(&mixed, "/"), ["/skein/keys/", "/skein0"]);
    }

    #[test]
    fn overlong_names_share_a_row() {
        let long = |byte: u8| [1, 2].map(|extra| vec![byte; NAME_BYTES_MAX + extra]);
        let keys = [long(b'a'), long(0xff)].concat();
        assert_eq!(pages(&keys, b"").concat().len(), 2);
    }
}
