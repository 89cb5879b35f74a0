//! A worker's most recent small files, so that a busy one costs no system call and no thread switch.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use proxy_config::compiled::{Files, Maintenance};
use tokio::time::{Instant, timeout};

use super::error::FileError;
use super::name::FileName;
use super::node::{Content, FileRequest, NodeFiles, Representation};

/// The whole cache is emptied this often, so a change on disk shows within this time.
const VALIDITY: Duration = Duration::from_millis(100);
/// Further files are not cached.
const BYTES_MAX: usize = 8 << 20;
/// What an entry takes besides its name and content.
const ENTRY_BYTES: usize = 512;
/// A worker logs at most one error in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// The maintenance pages that do not exist, by the address of their settings.
    absent: HashMap<usize, Arc<Files>>,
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
                cache.absent.clear();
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
            cache.bytes += ENTRY_BYTES + key.1.name.path().map_or(0, <[u8]>::len) + content.len();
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

    /// The content and the type of the `fallback` of `files`. A failure is logged.
    pub(crate) async fn read_error_page(&self, files: &Arc<Files>) -> Option<(Bytes, HeaderValue)> {
        let now = Instant::now();
        let error = match timeout(PAGE_TIMEOUT, self.read_fallback(files, now)).await {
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
        now: Instant,
    ) -> Option<(Bytes, HeaderValue)> {
        let key = Arc::as_ptr(files).addr();
        let is_known = |cache: &Cache| cache.expires > Some(now) && cache.absent.contains_key(&key);
        if is_known(&self.cache.borrow()) {
            return None;
        }
        match timeout(PAGE_TIMEOUT, self.read_fallback(files, now)).await {
            Ok(Ok(Some(page))) => Some(page),
            Ok(Ok(None) | Err(FileError::Changed)) => {
                Some((Bytes::new(), HeaderValue::from_static("text/plain")))
            }
            _ => {
                self.cache.borrow_mut().absent.insert(key, files.clone());
                None
            }
        }
    }

    /// `None` if it is too large.
    async fn read_fallback(
        &self,
        files: &Arc<Files>,
        now: Instant,
    ) -> Result<Option<(Bytes, HeaderValue)>, FileError> {
        let request = FileRequest {
            name: FileName::NONE,
            encodings: Default::default(),
        };
        let file = self.open(files, request, now).await?;
        let content = match &file.content {
            Content::Read(content) => content.clone(),
            Content::Open(_) if file.size > Maintenance::PAGE_BYTES_MAX => return Ok(None),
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
