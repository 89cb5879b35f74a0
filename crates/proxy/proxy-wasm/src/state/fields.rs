//! Headers or trailers as a plugin sees them: in order, with the pseudo-headers first.
//!
//! A plugin may read them until its request has ended, so they are a copy. It takes two
//! allocations, and only the edits are written back.

use http::{HeaderName, StatusCode};
use http_head::{HeaderList, Value};

use crate::abi::Status;
use crate::abi::pairs::{PAIRS_MAX, Pair};

/// The limit for all names and values that a plugin writes to one map.
const WRITTEN_BYTES_MAX: usize = 1 << 20;
const NAME_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Default)]
pub(crate) struct Fields {
    /// Each name, in lower case, and its value.
    text: Vec<u8>,
    entries: Vec<Entry>,
    /// The original entries that the plugin has removed or replaced.
    removed: Vec<Entry>,
    written_bytes: usize,
}

/// Offsets into [`Fields::text`].
#[derive(Debug, Clone, Copy)]
struct Entry {
    name: u32,
    value: u32,
    end: u32,
    is_added: bool,
}

impl Entry {
    fn name(self, text: &[u8]) -> &[u8] {
        &text[self.name as usize..self.value as usize]
    }

    fn pair(self, text: &[u8]) -> Pair<'_> {
        (
            self.name(text),
            &text[self.value as usize..self.end as usize],
        )
    }
}

impl Fields {
    /// An empty map with capacity for `headers`, the pseudo-headers and a few edits.
    pub(crate) fn sized_for(headers: &HeaderList) -> Self {
        Self {
            text: Vec::with_capacity(256 + 48 * headers.len()),
            entries: Vec::with_capacity(headers.len() + 8),
            ..Self::default()
        }
    }

    pub(crate) fn of_trailers(trailers: &HeaderList) -> Self {
        let mut fields = Self::default();
        fields.load_all(trailers, |_| true);
        fields
    }

    pub(crate) fn of_response(status: StatusCode, headers: &HeaderList) -> Self {
        let mut fields = Self::sized_for(headers);
        fields.load(":status", &[status.as_str().as_bytes()]);
        fields.load_all(headers, |_| true);
        fields
    }

    /// Adds an original field, whose value is the concatenation of `parts`.
    pub(crate) fn load(&mut self, name: &str, parts: &[&[u8]]) {
        let entry = self.store(name.as_bytes(), parts);
        self.entries.push(entry);
    }

    /// Adds the original fields that are wanted, except those that only concern the connection.
    pub(crate) fn load_all(&mut self, headers: &HeaderList, is_wanted: impl Fn(&str) -> bool) {
        for (name, value) in headers {
            let name = name.as_str();
            if !matches!(name, "connection" | "keep-alive" | "transfer-encoding") && is_wanted(name)
            {
                self.load(name, &[value.as_bytes()]);
            }
        }
    }

    pub(crate) fn count(&self) -> u32 {
        self.entries.len() as u32
    }

    /// The size of all names and values.
    pub(crate) fn bytes(&self) -> usize {
        let sizes = self.entries.iter().map(|entry| entry.end - entry.name);
        sizes.sum::<u32>() as usize
    }

    /// The fuel for one search.
    pub(crate) fn search_cost(&self) -> usize {
        2 * self.entries.len() + self.text.len() / 8
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = Pair<'_>> + Clone {
        self.entries.iter().map(|entry| entry.pair(&self.text))
    }

    /// The first value.
    pub(crate) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let mut pairs = self.pairs();
        pairs.find_map(|(own, value)| own.eq_ignore_ascii_case(name).then_some(value))
    }

    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        let value = self.get(name.as_bytes())?;
        str::from_utf8(value).ok()?.parse().ok()
    }

    /// Adds a value. A pseudo-header has only one, so that is replaced.
    pub(crate) fn add(&mut self, name: &[u8], value: &[u8]) -> Result<(), Status> {
        self.write(name, value, is_pseudo(name))
    }

    pub(crate) fn replace(&mut self, name: &[u8], value: &[u8]) -> Result<(), Status> {
        self.write(name, value, true)
    }

    pub(crate) fn replace_all(&mut self, pairs: &[Pair<'_>]) -> Result<(), Status> {
        self.remove_if(|_| true);
        (pairs.iter()).try_for_each(|(name, value)| self.add(name, value))
    }

    pub(crate) fn remove(&mut self, name: &[u8]) {
        self.remove_if(|own| own.eq_ignore_ascii_case(name));
    }

    pub(crate) fn is_edited(&self) -> bool {
        self.written_bytes > 0 || !self.removed.is_empty()
    }

    /// The pseudo-headers that the plugin has set.
    pub(crate) fn edited_pseudo_headers(&self) -> impl Iterator<Item = Pair<'_>> {
        self.added().filter(|(name, _)| is_pseudo(name))
    }

    /// Repeats the plugin's edits on the map that the fields were loaded from.
    pub(crate) fn apply_edits(&self, headers: &mut HeaderList) {
        for entry in &self.removed {
            if let Ok(name) = str::from_utf8(entry.name(&self.text)) {
                headers.remove(name);
            }
        }
        append_all(self.added(), headers);
    }

    /// All fields except the pseudo-headers.
    pub(crate) fn to_list(&self) -> HeaderList {
        let mut headers = HeaderList::new();
        append_all(self.pairs(), &mut headers);
        headers
    }

    fn added(&self) -> impl Iterator<Item = Pair<'_>> {
        let added = self.entries.iter().filter(|entry| entry.is_added);
        added.map(|entry| entry.pair(&self.text))
    }

    fn write(&mut self, name: &[u8], value: &[u8], replaces: bool) -> Result<(), Status> {
        let written_bytes = self.written_bytes + name.len() + value.len();
        if written_bytes > WRITTEN_BYTES_MAX || !is_name(name) || !is_value(value) {
            return Err(Status::BadArgument);
        }
        if replaces {
            self.remove(name);
        }
        if self.entries.len() >= PAIRS_MAX {
            return Err(Status::BadArgument);
        }
        self.written_bytes = written_bytes;
        let mut entry = self.store(name, &[value]);
        entry.is_added = true;
        self.text[entry.name as usize..entry.value as usize].make_ascii_lowercase();
        let position = match is_pseudo(name) {
            true => (self.entries).partition_point(|entry| is_pseudo(entry.name(&self.text))),
            false => self.entries.len(),
        };
        self.entries.insert(position, entry);
        Ok(())
    }

    fn remove_if(&mut self, is_removed: impl Fn(&[u8]) -> bool) {
        let text = &self.text;
        let removed = (self.entries).extract_if(.., |entry| is_removed(entry.name(text)));
        self.removed.extend(removed.filter(|entry| !entry.is_added));
    }

    fn store(&mut self, name: &[u8], parts: &[&[u8]]) -> Entry {
        let start = self.text.len();
        self.text.extend_from_slice(name);
        for part in parts {
            self.text.extend_from_slice(part);
        }
        Entry {
            name: start as u32,
            value: (start + name.len()) as u32,
            end: self.text.len() as u32,
            is_added: false,
        }
    }
}

/// Skips pseudo-headers, which are not valid header names.
fn append_all<'a>(pairs: impl Iterator<Item = Pair<'a>>, headers: &mut HeaderList) {
    for (name, value) in pairs {
        if let Ok(name) = HeaderName::from_bytes(name)
            && let Some(value) = Value::new(value)
        {
            headers.append(name, value);
        }
    }
}

fn is_pseudo(name: &[u8]) -> bool {
    name.starts_with(b":")
}

/// A token (RFC 9110, section 5.6.2), with a colon before it for a pseudo-header.
fn is_name(name: &[u8]) -> bool {
    let token = name.strip_prefix(b":").unwrap_or(name);
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.!#$%&'*+^`|~".contains(byte);
    (1..=NAME_BYTES_MAX).contains(&token.len()) && token.iter().all(is_allowed)
}

fn is_value(value: &[u8]) -> bool {
    (value.iter()).all(|byte| *byte == b'\t' || !byte.is_ascii_control())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn line_breaks_and_invalid_names_are_refused() {
        let mut fields = Fields::default();
        for (name, value) in [
            ("a", "b\r\nc: d"),
            ("a", "\0"),
            ("a b", "c"),
            ("", "c"),
            (":", ""),
        ] {
            let added = fields.add(name.as_bytes(), value.as_bytes());
            assert_eq!(added, Err(Status::BadArgument), "{name:?} {value:?}");
        }
        assert!(!fields.is_edited());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn written_back_edits_equal_what_the_plugin_sees(
            original in prop::collection::vec(("[abc]", "[xyz]"), 0..5),
            edits in prop::collection::vec((0..4, "[abcAB]|:status", "[123]"), 0..8),
        ) {
            let mut headers = HeaderList::new();
            let pairs = original.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
            append_all(pairs, &mut headers);
            let mut fields = Fields::of_response(StatusCode::OK, &headers);
            for (operation, name, value) in &edits {
                let (name, value) = (name.as_bytes(), value.as_bytes());
                match operation {
                    0 => fields.add(name, value).unwrap(),
                    1 => fields.replace(name, value).unwrap(),
                    2 => fields.replace_all(&[(name, value)]).unwrap(),
                    _ => fields.remove(name),
                }
            }
            fields.apply_edits(&mut headers);
            prop_assert_eq!(headers, fields.to_list());
            prop_assert!(fields.pairs().skip(1).all(|(name, _)| !is_pseudo(name)));
        }
    }
}
