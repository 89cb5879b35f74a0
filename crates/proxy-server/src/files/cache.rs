//! A worker's most recent small files, so that a busy one costs no system call and no thread switch.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proxy_config::compiled::Files;
use tokio::time::Instant;

use super::error::FileError;
use super::node::{Content, FileRequest, NodeFiles, Representation};

/// The whole cache is emptied this often, so a change on disk shows within this time.
const VALIDITY: Duration = Duration::from_millis(100);
/// Further files are not cached.
const BYTES_MAX: usize = 8 << 20;
/// What an entry takes besides its name and content.
const ENTRY_BYTES: usize = 512;
/// A worker logs at most one error in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct WorkerFiles {
    node: Arc<NodeFiles>,
    cache: RefCell<Cache>,
    next_warning: Cell<Option<Instant>>,
}

#[derive(Debug, Default)]
struct Cache {
    expires: Option<Instant>,
    /// By the address of the route's settings, and the request.
    entries: HashMap<(usize, FileRequest), Entry>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    file: Rc<Representation>,
    /// Keeps the address in the key from being reused.
    _settings: Arc<Files>,
}

impl WorkerFiles {
    pub(crate) fn new(node: Arc<NodeFiles>) -> Self {
        Self {
            node,
            cache: RefCell::default(),
            next_warning: Cell::new(None),
        }
    }

    pub(crate) async fn open(
        &self,
        files: &Arc<Files>,
        request: FileRequest,
        now: Instant,
    ) -> Result<Rc<Representation>, FileError> {
        let key = (Arc::as_ptr(files).addr(), request);
        let expires = {
            let mut cache = self.cache.borrow_mut();
            if cache.expires <= Some(now) {
                cache.entries.clear();
                (cache.expires, cache.bytes) = (Some(now + VALIDITY), 0);
            }
            if let Some(entry) = cache.entries.get(&key) {
                return Ok(entry.file.clone());
            }
            cache.expires
        };
        let opened = Box::pin(self.node.open(files.clone(), key.1.clone())).await;
        let file = Rc::new(opened.inspect_err(|error| self.warn(files, *error, now))?);
        let mut cache = self.cache.borrow_mut();
        if let Content::Read(content) = &file.content
            && file.is_settled
            && cache.expires == expires
            && cache.bytes < BYTES_MAX
            && !cache.entries.contains_key(&key)
        {
            cache.bytes += ENTRY_BYTES + key.1.name.as_bytes().len() + content.len();
            cache.entries.insert(
                key,
                Entry {
                    file: file.clone(),
                    _settings: files.clone(),
                },
            );
        }
        Ok(file)
    }

    fn warn(&self, files: &Files, error: FileError, now: Instant) {
        if error.status().is_server_error() && self.next_warning.get() <= Some(now) {
            self.next_warning.set(Some(now + WARNING_INTERVAL));
            tracing::warn!(root = %files.root, %error, "failed to serve files");
        }
    }
}
