//! A worker's access to files: from its cache, or else from a file thread.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderValue;
use proxy_config::compiled::{Files, Maintenance};
use tokio::time::timeout;

use super::cache::{Cache, Cached, Key, Lookup};
use super::error::FileError;
use super::name::FileName;
use super::node::{Content, FileRequest, NodeFiles};

/// A worker logs at most one error in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct WorkerFiles {
    node: Arc<NodeFiles>,
    /// It follows the real clock, as the disk and the file threads do.
    cache: RefCell<Cache>,
    next_warning: Cell<Option<Instant>>,
}

impl WorkerFiles {
    pub(crate) fn new(node: Arc<NodeFiles>) -> Self {
        Self {
            cache: RefCell::new(Cache::new(node.clone())),
            node,
            next_warning: Cell::new(None),
        }
    }

    pub(crate) async fn open(&self, files: &Arc<Files>, request: FileRequest) -> Lookup {
        let (key, now) = (Key::new(files, request), Instant::now());
        let cached = self.cache.borrow_mut().get(&key, now);
        let lookup = match cached {
            Cached::Valid(lookup) => lookup,
            Cached::Wanted | Cached::Unwanted => {
                let keeps = matches!(cached, Cached::Wanted);
                let opening = self.node.open(files.clone(), key.request.clone(), keeps);
                let lookup = Box::pin(opening).await.map(Rc::new);
                if keeps && !lookup.as_ref().is_err_and(|error| error.is_transient()) {
                    let mut cache = self.cache.borrow_mut();
                    cache.insert(files, key, lookup.clone(), now);
                }
                lookup
            }
        };
        lookup.inspect_err(|error| self.warn(files, *error, now))
    }

    /// Frees the cached files that are no longer requested.
    pub(crate) fn sweep(&self) {
        self.cache.borrow_mut().sweep(Instant::now());
    }

    /// The content and the type of the `fallback` of `files`. A failure is logged.
    pub(crate) async fn read_error_page(&self, files: &Arc<Files>) -> Option<(Bytes, HeaderValue)> {
        let now = Instant::now();
        let error = match timeout(PAGE_TIMEOUT, self.read_fallback(files)).await {
            Ok(Ok(Some(page))) => return Some(page),
            Ok(Ok(None)) => "the file is larger than 1 MiB".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => FileError::Timeout.to_string(),
        };
        if self.next_warning.get() <= Some(now) {
            self.next_warning.set(Some(now + WARNING_INTERVAL));
            let path = files.fallback();
            tracing::warn!(root = %files.root, path, %error, "failed to read an error page");
        }
        None
    }

    /// The `fallback` of `files` as a maintenance page. It is empty if the file exists but cannot
    /// be sent. As in nginx, a file that cannot be looked up counts as absent.
    pub(crate) async fn read_maintenance_page(
        &self,
        files: &Arc<Files>,
    ) -> Option<(Bytes, HeaderValue)> {
        match timeout(PAGE_TIMEOUT, self.read_fallback(files)).await {
            Ok(Ok(Some(page))) => Some(page),
            Ok(Ok(None) | Err(FileError::Changed)) => {
                Some((Bytes::new(), HeaderValue::from_static("text/plain")))
            }
            Ok(Err(_)) => None,
            Err(_) => {
                // The requests that follow do not wait for the stalled disk.
                let (key, mut cache) = (Key::new(files, fallback()), self.cache.borrow_mut());
                cache.insert(files, key, Err(FileError::NotFound), Instant::now());
                None
            }
        }
    }

    /// `None` if it is too large.
    async fn read_fallback(
        &self,
        files: &Arc<Files>,
    ) -> Result<Option<(Bytes, HeaderValue)>, FileError> {
        let file = self.open(files, fallback()).await?;
        if file.size > Maintenance::PAGE_BYTES_MAX {
            return Ok(None);
        }
        let content = match &file.content {
            Content::Read(content) => content.clone(),
            Content::Open(open) => {
                let mut content = Vec::with_capacity(file.size as usize);
                while (content.len() as u64) < file.size {
                    let chunk = open.read(content.len() as u64..file.size).await?;
                    content.extend_from_slice(&chunk);
                }
                content.into()
            }
        };
        Ok(Some((content, file.content_type.clone())))
    }

    fn warn(&self, files: &Files, error: FileError, now: Instant) {
        if error.status().is_server_error() && self.next_warning.get() <= Some(now) {
            self.next_warning.set(Some(now + WARNING_INTERVAL));
            tracing::warn!(root = %files.root, %error, "failed to serve files");
        }
    }
}

/// The request that only a fallback matches.
fn fallback() -> FileRequest {
    FileRequest {
        name: FileName::NONE,
        encodings: Default::default(),
    }
}
