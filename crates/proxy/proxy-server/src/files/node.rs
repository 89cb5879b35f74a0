//! What a node's workers share to serve files, and the lookup of a request's file.

use std::collections::HashMap;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::{HeaderValue, Method};
use parking_lot::Mutex;
use proxy_config::compiled::{CompiledConfig, Files};
use proxy_config::filter::compress::Encoding;
use smallvec::SmallVec;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::digest::Digests;
use super::error::FileError;
use super::keys::{KeyFiles, holds_credential};
use super::name::{FileName, content_type, variant_suffix};
use super::open_file::{CHUNK_BYTES, OpenFile, Version, read_chunk};
use super::pool::Queue;
use super::roots::{AllowedRoots, Found, Root};

/// How long a request waits for its file to be opened.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for the checks of a config change.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How much of a start page is searched for the names of its scripts.
const START_PAGE_BYTES_MAX: u64 = 256 << 10;
/// The most files that responses keep open. Further requests get a 503.
const OPEN_FILES_MAX: usize = 16_384;

/// What a request asks of a route.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FileRequest {
    pub(crate) name: FileName,
    /// The variants that the client accepts, best first.
    pub(crate) encodings: SmallVec<Encoding, 3>,
}

/// A file, or its precompressed variant (RFC 9110, 3.2).
#[derive(Debug)]
pub(crate) struct Representation {
    /// Its position in [`Files::candidates`].
    pub(crate) candidate: usize,
    pub(crate) size: u64,
    pub(crate) content_type: HeaderValue,
    pub(crate) encoding: Option<Encoding>,
    pub(crate) etag: Option<HeaderValue>,
    pub(crate) modified: Option<SystemTime>,
    /// `modified`, formatted.
    pub(crate) last_modified: Option<HeaderValue>,
    pub(crate) content: Content,
    pub(super) is_settled: bool,
}

/// How a name would be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileInfo {
    /// An index into the candidates.
    pub(crate) candidate: usize,
    pub(crate) size: u64,
}

#[derive(Debug)]
pub(crate) enum Content {
    Read(Bytes),
    Open(Arc<OpenFile>),
}

#[derive(Debug)]
pub(crate) struct NodeFiles {
    allowed: AllowedRoots,
    keys: Mutex<Arc<KeyFiles>>,
    /// By root.
    queues: Mutex<HashMap<Arc<str>, Queue>>,
    digests: Arc<Digests>,
    descriptors: Arc<Semaphore>,
}

impl NodeFiles {
    /// Files use the descriptor that is reserved for the upstream of each of the `connections`.
    pub(crate) fn new(
        directories: Vec<PathBuf>,
        data_dir: Option<PathBuf>,
        connections: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            allowed: AllowedRoots {
                directories,
                data_dir,
            },
            keys: Mutex::default(),
            queues: Mutex::default(),
            digests: Digests::new(),
            descriptors: Arc::new(Semaphore::new(connections.min(OPEN_FILES_MAX))),
        })
    }

    /// Must precede the first request under `config`.
    pub(crate) fn apply(&self, config: &CompiledConfig) {
        *self.keys.lock() = Arc::new(KeyFiles::new(config));
    }

    pub(super) async fn open(
        self: &Arc<Self>,
        files: Arc<Files>,
        request: FileRequest,
    ) -> Result<Representation, FileError> {
        let this = self.clone();
        let settings = files.clone();
        let load = move |root: Root| match this.load(&root, &files, &request) {
            Err(FileError::Changed) => this.load(&root, &files, &request),
            result => result,
        };
        self.with_root(&settings, OPEN_TIMEOUT, load).await
    }

    /// Looks up `name` without reading any content.
    pub(crate) async fn probe(
        self: &Arc<Self>,
        files: Arc<Files>,
        name: FileName,
    ) -> Result<FileInfo, FileError> {
        let settings = files.clone();
        let find = move |root: Root| {
            let found = root.find(&files, &name)?;
            Ok(FileInfo {
                candidate: found.candidate,
                size: found.file.open()?.metadata()?.len(),
            })
        };
        self.with_root(&settings, CHECK_TIMEOUT, find).await
    }

    /// The start of the file that `/` gets.
    pub(crate) async fn start_page(
        self: &Arc<Self>,
        files: Arc<Files>,
    ) -> Result<String, FileError> {
        let settings = files.clone();
        let read = move |root: Root| -> Result<String, FileError> {
            let (found, mut page) = (
                root.find(&files, &FileName::of_request(&Method::GET, "/")?)?,
                Vec::new(),
            );
            found
                .file
                .open()?
                .take(START_PAGE_BYTES_MAX)
                .read_to_end(&mut page)?;
            Ok(String::from_utf8_lossy(&page).into_owned())
        };
        self.with_root(&settings, CHECK_TIMEOUT, read).await
    }

    pub(super) async fn check_root(self: &Arc<Self>, files: &Files) -> Result<(), FileError> {
        let queue = self.queue(&files.root);
        let permit = timeout(CHECK_TIMEOUT, queue.check_permit()).await;
        let permit = permit.map_err(|_| FileError::Timeout)?;
        // The job owns the permit, so a check that hangs keeps it after the timeout.
        let release = move |_| {
            drop(permit);
            Ok(())
        };
        self.with_root(files, CHECK_TIMEOUT, release).await
    }

    /// Checks that the root and one of the fallbacks can be served.
    pub(crate) async fn check(self: &Arc<Self>, files: &Files) -> Result<(), FileError> {
        let fixed = files.candidates.iter().filter_map(|it| it.name(None));
        let (names, is_required) = (Vec::from_iter(fixed), files.fallback().is_some());
        let open = move |root: Root| {
            let opened = names.iter().map(|it| root.file(it)?.open().map(drop));
            opened
                .reduce(Result::or)
                .filter(|_| is_required)
                .unwrap_or(Ok(()))
        };
        self.with_root(files, CHECK_TIMEOUT, open).await
    }

    async fn with_root<T: Send + 'static>(
        self: &Arc<Self>,
        files: &Files,
        limit: Duration,
        job: impl FnOnce(Root) -> Result<T, FileError> + Send + 'static,
    ) -> Result<T, FileError> {
        if self.allowed.directories.is_empty() {
            return Err(FileError::RootForbidden);
        }
        let (root, scope) = (files.root.clone(), files.scope.clone());
        let (this, queue) = (self.clone(), self.queue(&root));
        let running = queue.run(move || job(this.allowed.open(&root, &scope)?));
        timeout(limit, running)
            .await
            .map_err(|_| FileError::Timeout)?
    }

    fn queue(&self, root: &Arc<str>) -> Queue {
        let mut queues = self.queues.lock();
        if !queues.contains_key(root) {
            queues.retain(|_, queue| queue.is_in_use());
        }
        queues.entry(root.clone()).or_default().clone()
    }

    fn load(
        &self,
        root: &Root,
        files: &Files,
        request: &FileRequest,
    ) -> Result<Representation, FileError> {
        let Found {
            file,
            name,
            candidate,
        } = root.find(files, &request.name)?;
        let original = file.open()?;
        if holds_credential(&original)? {
            return Err(FileError::NotFound);
        }
        let variant = request.encodings.iter().find_map(|encoding| {
            let name = [&name, variant_suffix(*encoding).as_bytes()].concat();
            Some((root.file(&name).ok()?.open().ok()?, Some(*encoding)))
        });
        let (file, encoding) = variant.unwrap_or((original, None));
        let (metadata, keys) = (file.metadata()?, self.keys.lock().clone());
        if keys.contains(&file, &metadata)? {
            return Err(FileError::NotFound);
        }
        let version = Version::new(&metadata);
        let (etag, content) = if version.size <= CHUNK_BYTES {
            let content = read_chunk(&file, &(0..version.size))?;
            let etag = match version.is_current(&file)? {
                true => self.digests.tag(&file, version),
                false if read_chunk(&file, &(0..version.size))? == content => None,
                false => return Err(FileError::Changed),
            };
            (etag, Content::Read(content))
        } else {
            let permit = self.descriptors.clone().try_acquire_owned();
            let permit = permit.map_err(|_| FileError::Overload)?;
            let file = OpenFile::new(file, permit, version, self.queue(&files.root))?;
            (self.digests.tag_if_quick(&file), Content::Open(file))
        };
        let modified = version.modified();
        Ok(Representation {
            candidate,
            size: version.size,
            content_type: content_type(files, &name),
            encoding,
            etag,
            modified,
            last_modified: modified.and_then(|it| httpdate::fmt_http_date(it).try_into().ok()),
            content,
            is_settled: version.is_settled,
        })
    }
}
