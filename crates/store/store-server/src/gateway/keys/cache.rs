//! Renders the keys of a path once for all requests that are open for it.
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
use super::request::{is_prefix, range_of};
use super::tag::{self, Tags};
use crate::document::{Defect, Document, size_of_key};
use crate::limits::{JSON_OFFLOAD_BYTES, KEY_DOCUMENT_BYTES_MAX};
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

/// The entries of the open requests. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Cache(Arc<Mutex<HashMap<Selection, Weak<Entry>>>>);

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
}

impl Latest {
    /// About how much a response takes; nothing if its client has one of the `known` tags.
    pub(super) fn response_bytes(&self, known: Option<&Tags>) -> usize {
        match &self.content {
            Content::Rendered(Ok(it)) if !known.is_some_and(|known| known.matches(&it.tag)) => {
                it.body.len()
            }
            _ => self.unrendered_bytes(),
        }
    }

    /// The size of the keys and values that [`Entry::render`] still has to render.
    pub(super) fn unrendered_bytes(&self) -> usize {
        match self.content {
            Content::Unrendered { bytes, .. } => bytes,
            Content::Rendered(_) => 0,
        }
    }
}

impl Cache {
    pub(super) fn entry(&self, selection: Selection) -> Arc<Entry> {
        let mut entries = self.0.lock();
        entries
            .get(&selection)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let entry = Arc::new(Entry {
                    cache: self.clone(),
                    selection: selection.clone(),
                    range: range_of(selection.key.clone()),
                    latest: tokio::sync::Mutex::default(),
                });
                entries.insert(selection, Arc::downgrade(&entry));
                entry
            })
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut entries = self.cache.0.lock();
        // A new request may have replaced this entry.
        if (entries.get(&self.selection)).is_some_and(|it| it.strong_count() == 0) {
            entries.remove(&self.selection);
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
    Ok(Rendering {
        tag: tag::of_document(&body),
        content_type: Some(JSON),
        _memory: HeldMemory::charge(body.len()),
        body,
    })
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
    use store_mvcc::{Command, Machine, Proposal, PutOp};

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

    #[test]
    fn an_entry_is_shared_until_its_last_request_ends() {
        let cache = Cache::default();
        let (first, second) = (cache.entry(selection()), cache.entry(selection()));
        assert!(Arc::ptr_eq(&first, &second));
        drop(first);
        assert_eq!(cache.0.lock().len(), 1);
        drop(second);
        assert!(cache.0.lock().is_empty());
    }
}
