//! Renders the keys of a path once for all requests that are open for it, and keeps the most recently
//! read documents for later requests.
//!
//! A rendering depends only on the keys, never on the caller, whose permission every request
//! checks on the image that it reads.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use http::HeaderValue;
use key_document::Encoding;
use lifecycle::block_in_place;
use parking_lot::Mutex;
use rpc::HeldMemory;
use store_mvcc::{Image, KeyRange, RangeOp, SCAN_BUDGET, SharedKeyValue};
use tonic::Status;

use super::error::{Refusal, refuse};
use super::recent::Recent;
use super::request::{is_prefix, range_of};
use super::tag::{self, Tags};
use crate::document::{Defect, Document, size_of_key};
use crate::limits::{JSON_OFFLOAD_BYTES, KEPT_DOCUMENTS_BYTES_MAX, KEY_DOCUMENT_BYTES_MAX};
use crate::request::offload;
use crate::request::response::command_error;

pub(super) const JSON: &str = "application/json";

/// What a request reads.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Selection {
    pub(super) key: Bytes,
    /// Without it, the key policies decide for a prefix, and a single key is returned as it is.
    pub(super) encoding: Option<Encoding>,
}

/// The response for one state of the keys.
pub(super) struct Rendering {
    pub(super) tag: HeaderValue,
    /// `None` for a missing key.
    pub(super) content_type: Option<&'static str>,
    body: Bytes,
    _memory: HeldMemory,
}

/// A rendering's body, which stays charged until the last client has read it.
pub(super) struct SharedBody(pub(super) Arc<Rendering>);

impl AsRef<[u8]> for SharedBody {
    fn as_ref(&self) -> &[u8] {
        &self.0.body
    }
}

/// What a kept document counts beside its body and its prefixes, which also limits their number.
const KEPT_OVERHEAD_BYTES: usize = 1 << 10;
/// Rendering this much of a document takes about as long as checking one revision for its keys.
const BYTES_PER_SCANNED_REVISION: usize = 64;

/// Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Cache(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    open: HashMap<Selection, Weak<Entry>>,
    /// The documents that have no open request.
    kept: Recent<Selection, Latest, KEPT_DOCUMENTS_BYTES_MAX>,
}

/// Lasts as long as a request for its selection is open.
pub(super) struct Entry {
    cache: Cache,
    pub(super) selection: Selection,
    pub(super) range: KeyRange,
    pub(super) latest: tokio::sync::Mutex<Option<Latest>>,
}

/// The newest state of an entry's keys.
pub(super) struct Latest {
    /// The watch hub's epoch. Revisions of different epochs cannot be compared.
    epoch: u64,
    /// The newest revision for which `content` is known to hold.
    revision: i64,
    keys: usize,
    /// `None` for a single key.
    document: Option<Document>,
    content: Content,
}

enum Content {
    /// The key-values share their bytes with the store, so they can wait for space to render them.
    Unrendered {
        kvs: Vec<SharedKeyValue>,
        bytes: usize,
        _memory: HeldMemory,
    },
    Rendered(Result<Arc<Rendering>, Status>),
    /// A document that has outlasted its requests, and is charged to no client until the next one.
    Kept {
        tag: HeaderValue,
        body: Bytes,
    },
}

impl Latest {
    /// About how much a response takes; nothing if its client has one of the `known` tags.
    pub(super) fn response_bytes(&self, known: Option<&Tags>) -> usize {
        match self.rendered() {
            Some((tag, body)) if !known.is_some_and(|known| known.matches(tag)) => body.len(),
            _ => self.unrendered_bytes(),
        }
    }

    fn rendered(&self) -> Option<(&HeaderValue, &Bytes)> {
        match &self.content {
            Content::Rendered(Ok(it)) => Some((&it.tag, &it.body)),
            Content::Kept { tag, body } => Some((tag, body)),
            Content::Unrendered { .. } | Content::Rendered(Err(_)) => None,
        }
    }

    /// The size of the keys and values that [`Entry::render`] still has to render.
    pub(super) fn unrendered_bytes(&self) -> usize {
        match self.content {
            Content::Unrendered { bytes, .. } => bytes,
            Content::Rendered(_) | Content::Kept { .. } => 0,
        }
    }
}

impl Cache {
    pub(super) fn entry(&self, selection: Selection) -> Arc<Entry> {
        let mut entries = self.0.lock();
        if let Some(open) = entries.open.get(&selection).and_then(Weak::upgrade) {
            return open;
        }
        let entry = Arc::new(Entry {
            cache: self.clone(),
            selection: selection.clone(),
            range: range_of(selection.key.clone()),
            latest: entries.kept.take(&selection).into(),
        });
        entries.open.insert(selection, Arc::downgrade(&entry));
        entry
    }
}

impl Entries {
    /// Keeps only documents, because a single key needs no rendering.
    fn keep(&mut self, selection: &Selection, latest: Latest) {
        let (Some(document), Some((tag, body))) = (&latest.document, latest.rendered()) else {
            return;
        };
        let prefixes = document.json_prefixes.iter();
        let prefixes: usize = prefixes.map(|it| size_of::<Bytes>() + it.len()).sum();
        let bytes = KEPT_OVERHEAD_BYTES + 2 * selection.key.len() + prefixes + body.len();
        let (tag, body) = (tag.clone(), body.clone());
        let content = Content::Kept { tag, body };
        (self.kept).insert(selection.clone(), Latest { content, ..latest }, bytes);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut entries = self.cache.0.lock();
        // A new request may have replaced this entry.
        if (entries.open.get(&self.selection)).is_some_and(|it| it.strong_count() == 0) {
            entries.open.remove(&self.selection);
            if let Some(latest) = self.latest.get_mut().take() {
                entries.keep(&self.selection, latest);
            }
        }
    }
}

impl Entry {
    /// Brings `latest` up to `image`. It keeps its rendering if its keys and their
    /// encodings are unchanged.
    pub(super) fn refresh<'a>(
        &self,
        latest: &'a mut Option<Latest>,
        image: &Image,
        epoch: u64,
    ) -> Result<&'a mut Latest, Status> {
        let readable = image.check_readable(&self.range);
        readable.map_err(|error| command_error(&error))?;
        let revision = image.revision();
        let Selection { key, encoding } = &self.selection;
        let document = is_prefix(key).then(|| Document::new(image, key, *encoding));
        let unchanged = latest.take().filter(|it| {
            it.epoch == epoch && it.document == document && self.is_unchanged(it, image)
        });
        if let Some(unchanged) = unchanged {
            return Ok(latest.insert(Latest {
                revision,
                ..unchanged
            }));
        }
        let found = offload::range(image, &RangeOp::new(self.range.clone()));
        let kvs = found.map_err(|error| command_error(&error))?.kvs;
        let (keys, bytes) = (kvs.len(), kvs.iter().map(size_of_key).sum());
        let content = if bytes > KEY_DOCUMENT_BYTES_MAX {
            Content::Rendered(Err(refuse(Refusal::Document(Defect::TooLarge))))
        } else {
            let _memory = HeldMemory::charge(size_of_val(&kvs[..]));
            Content::Unrendered {
                kvs,
                bytes,
                _memory,
            }
        };
        Ok(latest.insert(Latest {
            epoch,
            revision,
            keys,
            document,
            content,
        }))
    }

    /// The rendering of `latest`, which is made only once.
    pub(super) fn render(&self, latest: &mut Latest) -> Result<Arc<Rendering>, Status> {
        let render = |kvs| match &latest.document {
            Some(document) => render_document(document, kvs),
            None => self.selection.render_key(kvs),
        };
        let result = match &latest.content {
            Content::Rendered(result) => return result.clone(),
            Content::Kept { tag, body } => Ok(Rendering::of_document(tag.clone(), body.clone())),
            Content::Unrendered { kvs, bytes, .. } if *bytes >= JSON_OFFLOAD_BYTES => {
                block_in_place(|| render(kvs))
            }
            Content::Unrendered { kvs, .. } => render(kvs),
        };
        let result = result.map(Arc::new);
        latest.content = Content::Rendered(result.clone());
        result
    }

    /// False also if the history cannot show it, or if reading the keys again is less work.
    fn is_unchanged(&self, latest: &Latest, image: &Image) -> bool {
        let since = latest.revision;
        if image.revision() <= since {
            return image.revision() == since;
        }
        if let Content::Kept { body, .. } = &latest.content
            && image.revision().abs_diff(since) > (body.len() / BYTES_PER_SCANNED_REVISION) as u64
        {
            return false;
        }
        let budget = SCAN_BUDGET.max(latest.keys);
        let scan = || {
            image.changes_since(since).is_ok_and(|changes| {
                let newer = changes.filter(|it| it.revision > since);
                let mut events = newer.flat_map(|it| &it.events).enumerate();
                events.all(|(count, event)| count < budget && !self.range.contains(event.kv.key()))
            })
        };
        image.last_skip() <= since
            && match budget > SCAN_BUDGET && image.is_expensive_since(since) {
                true => block_in_place(scan),
                false => scan(),
            }
    }
}

fn render_document(document: &Document, kvs: &[SharedKeyValue]) -> Result<Rendering, Status> {
    let text = document.render(kvs);
    let text = text.map_err(|defect| refuse(Refusal::Document(defect)))?;
    let body = Bytes::from((text + "\n").into_bytes().into_boxed_slice());
    Ok(Rendering::of_document(tag::of_document(&body), body))
}

impl Rendering {
    fn of_document(tag: HeaderValue, body: Bytes) -> Self {
        Self {
            tag,
            content_type: Some(JSON),
            _memory: HeldMemory::charge(body.len()),
            body,
        }
    }
}

impl Selection {
    fn render_key(&self, kvs: &[SharedKeyValue]) -> Result<Rendering, Status> {
        let kv = kvs.first();
        Ok(Rendering {
            tag: tag::of_key(kv),
            content_type: kv.map(|kv| self.content_type(kv)).transpose()?,
            body: kv.map(|kv| kv.shared_value()).unwrap_or_default(),
            // The value is the store's own copy.
            _memory: HeldMemory::charge(0),
        })
    }

    fn content_type(&self, kv: &SharedKeyValue) -> Result<&'static str, Status> {
        match self.encoding.unwrap_or_default() {
            Encoding::Json => key_document::check_json(kv.value())
                .map(|()| JSON)
                .map_err(|problem| refuse(Refusal::Value(problem.to_string()))),
            Encoding::Text if str::from_utf8(kv.value()).is_ok() => Ok("text/plain; charset=utf-8"),
            Encoding::Text => Ok("application/octet-stream"),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use store_mvcc::{Command, DeleteOp, Machine, Proposal, PutOp};

    use super::*;

    fn selection() -> Selection {
        Selection {
            key: "a/".into(),
            encoding: None,
        }
    }

    #[test]
    fn renders_again_only_if_the_keys_may_have_changed() {
        let entry = Cache::default().entry(selection());
        let (mut machine, mut latest) = (Machine::default(), None);
        let mut after = |commands: Vec<Command>, epoch| {
            for command in commands {
                machine.apply(&Proposal::new(command));
            }
            let latest = entry.refresh(&mut latest, &machine.image(), epoch);
            entry.render(latest.unwrap()).unwrap()
        };
        let put = |key: &'static str, value: &'static str| Command::Put(PutOp::new(key, value));
        let first = after(vec![put("a/x", "1")], 0);
        assert!(Arc::ptr_eq(&first, &after(vec![], 0)));
        assert!(Arc::ptr_eq(&first, &after(vec![put("b/x", "1")], 0)));
        let second = after(vec![put("a/x", "2"), put("b/x", "2")], 0);
        assert_ne!(second.tag, first.tag);
        assert!(!Arc::ptr_eq(&second, &after(vec![], 1)));

        let compact = Command::Compact { revision: 7 };
        let third = after(vec![put("a/x", "1"), put("b/x", "3"), compact], 1);
        assert_eq!(third.tag, first.tag);
    }

    /// The body for one request, which has ended by the time that this returns.
    fn read(cache: &Cache, key: &'static str, image: &Image, epoch: u64) -> Result<Bytes, String> {
        let (key, encoding) = (key.into(), None);
        let entry = cache.entry(Selection { key, encoding });
        let mut locked = entry.latest.try_lock().unwrap();
        let rendering = entry.render(entry.refresh(&mut locked, image, epoch).unwrap());
        (rendering.map(|it| it.body.clone())).map_err(|status| status.message().to_owned())
    }

    /// Long enough that checking some revisions is less work than rendering it.
    fn long_put(key: &'static str, version: u8) -> Proposal {
        Proposal::new(Command::Put(PutOp::new(key, format!("{version:1000}"))))
    }

    #[test]
    fn a_later_request_shares_the_document_until_its_keys_or_the_epoch_change() {
        let (cache, mut machine) = (Cache::default(), Machine::default());
        let mut after = |key, version, epoch| {
            machine.apply(&long_put(key, version));
            read(&cache, "a/", &machine.image(), epoch).unwrap()
        };
        let first = after("a/x", 1, 0);
        assert_eq!(after("b/x", 1, 0).as_ptr(), first.as_ptr());
        let second = after("a/x", 2, 0);
        assert_ne!(second, first);
        assert_ne!(after("b/x", 2, 1).as_ptr(), second.as_ptr());
    }

    proptest! {
        #[test]
        fn a_kept_document_gives_the_response_of_an_empty_cache(
            steps in prop::collection::vec((0..8_u8, 0..5_usize, any::<u8>()), 0..60),
        ) {
            let (cache, mut machine, mut epoch) = (Cache::default(), Machine::default(), 0);
            for (action, index, version) in steps {
                let key = ["a/x", "a/y", "a/y/z", "a0", "b/x"][index];
                let delete = Command::Delete(DeleteOp::new(KeyRange::prefix(key)));
                let revision = machine.image().revision();
                match action {
                    0 | 1 => drop(machine.apply(&long_put(key, version))),
                    2 => drop(machine.apply(&Proposal::new(delete))),
                    3 => drop(machine.apply(&Proposal::new(Command::Compact { revision }))),
                    // A repair replaces the history.
                    4 if version < 64 => (machine, epoch) = (Machine::default(), epoch + 1),
                    _ => {
                        let (key, image) = (["a/", "a/", "a/y/", "b/", "a/x"][index], machine.image());
                        let expected = read(&Cache::default(), key, &image, epoch);
                        prop_assert_eq!(read(&cache, key, &image, epoch), expected);
                    }
                }
            }
        }
    }

    #[test]
    fn an_entry_is_shared_until_its_last_request_ends() {
        let cache = Cache::default();
        let (first, second) = (cache.entry(selection()), cache.entry(selection()));
        assert!(Arc::ptr_eq(&first, &second));
        drop(first);
        assert_eq!(cache.0.lock().open.len(), 1);
        drop(second);
        assert!(cache.0.lock().open.is_empty());
    }
}
