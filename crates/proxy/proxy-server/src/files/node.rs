//! What a node's workers share to serve files, and the lookup of a request's file.

use std::cell::OnceCell;
use std::collections::{HashMap, HashSet};
use std::fs::File;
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

use super::contents::{Contents, NotHeld};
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

impl FileRequest {
    /// The best variant of the file `name` that `find` finds.
    fn variant<T>(
        &self,
        name: &[u8],
        find: impl Fn(&[u8]) -> Result<T, FileError>,
    ) -> Option<(Encoding, T)> {
        self.encodings.iter().find_map(|encoding| {
            let name = [name, variant_suffix(*encoding).as_bytes()].concat();
            Some((*encoding, find(&name).ok()?))
        })
    }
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
    /// What it was made of, if it may be cached.
    pub(super) source: Result<Source, NotHeld>,
}

/// The files that a lookup found. While a lookup finds the same, it has the same result: a change
/// of a file's content or permissions changes its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) candidate: usize,
    original: Version,
    variant: Option<(Encoding, Version)>,
}

impl Source {
    fn sent(&self) -> Version {
        self.variant.map_or(self.original, |(_, version)| version)
    }
}

/// Repeats many lookups of one route, without opening their files. All of it blocks.
pub(super) struct Survey<'a> {
    files: &'a Files,
    root: Result<Root, FileError>,
    keys: Arc<KeyFiles>,
    key_inodes: OnceCell<HashSet<(u64, u64)>>,
}

impl Survey<'_> {
    /// Whether a lookup that has `found` this would certainly have the same result again.
    pub(super) fn confirms(
        &self,
        request: &FileRequest,
        found: &Result<Source, FileError>,
    ) -> bool {
        let keys = || self.key_inodes.get_or_init(|| self.keys.inodes().collect());
        self.source(request) == *found && !found.is_ok_and(|it| keys().contains(&it.sent().inode()))
    }

    fn source(&self, request: &FileRequest) -> Result<Source, FileError> {
        let root = self.root.as_ref().map_err(|error| *error)?;
        let found = root.find_with(self.files, &request.name, Root::status)?;
        let variant = request.variant(&found.name, |name| root.status(name));
        Ok(Source {
            candidate: found.candidate,
            original: Version::of_status(&found.file),
            variant: variant.map(|(encoding, status)| (encoding, Version::of_status(&status))),
        })
    }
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
    contents: Contents,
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
            contents: Contents::new(),
            descriptors: Arc::new(Semaphore::new(connections.min(OPEN_FILES_MAX))),
        })
    }

    /// Without a `--files-root`, no route may make the node touch the disk.
    pub(super) fn is_enabled(&self) -> bool {
        !self.allowed.directories.is_empty()
    }

    /// Must precede the first request under `config`.
    pub(crate) fn apply(&self, config: &CompiledConfig) {
        *self.keys.lock() = Arc::new(KeyFiles::new(config));
    }

    /// `keeps` is whether the caller wants to cache the file.
    pub(super) async fn open(
        self: &Arc<Self>,
        files: Arc<Files>,
        request: FileRequest,
        keeps: bool,
    ) -> Result<Representation, FileError> {
        let this = self.clone();
        let settings = files.clone();
        let load = move |root: Root| match this.load(&root, &files, &request, keeps) {
            Err(FileError::Changed) => this.load(&root, &files, &request, keeps),
            result => result,
        };
        self.with_root(&settings, OPEN_TIMEOUT, load).await
    }

    /// Blocks.
    pub(super) fn survey<'a>(&self, files: &'a Files) -> Survey<'a> {
        let keys = self.keys.lock().clone();
        Survey {
            files,
            root: self.allowed.open(&files.root, &files.scope),
            keys,
            key_inodes: OnceCell::new(),
        }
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
        if !self.is_enabled() {
            return Err(FileError::RootForbidden);
        }
        let (root, scope) = (files.root.clone(), files.scope.clone());
        let (this, queue) = (self.clone(), self.queue(&root));
        let running = queue.run(move || job(this.allowed.open(&root, &scope)?));
        timeout(limit, running)
            .await
            .map_err(|_| FileError::Timeout)?
    }

    pub(super) fn queue(&self, root: &Arc<str>) -> Queue {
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
        keeps: bool,
    ) -> Result<Representation, FileError> {
        let Found {
            file,
            name,
            candidate,
        } = root.find(files, &request.name)?;
        let mut file = file.open()?;
        let mut source = Source {
            candidate,
            original: Version::new(&file.metadata()?),
            variant: None,
        };
        if holds_credential(&file)? {
            return Err(FileError::NotFound);
        }
        if let Some((encoding, variant)) = request.variant(&name, |name| root.file(name)?.open()) {
            source.variant = Some((encoding, Version::new(&variant.metadata()?)));
            file = variant;
        }
        let (version, keys) = (source.sent(), self.keys.lock().clone());
        if keys.contains(&file, version.inode())? {
            return Err(FileError::NotFound);
        }
        let held = match keeps {
            true => self.contents.get_or_read(&file, version),
            false => self.contents.get(version),
        };
        let (etag, content) = match held.clone() {
            Ok(content) => (self.digests.tag(&file, version), Content::Read(content)),
            Err(_) => self.read_or_keep_open(file, version, files)?,
        };
        let is_stable = source.original.is_settled && etag.is_some();
        let modified = version.modified();
        Ok(Representation {
            candidate,
            size: version.size,
            content_type: content_type(files, &name),
            encoding: source.variant.map(|(encoding, _)| encoding),
            etag,
            modified,
            last_modified: modified.and_then(|it| httpdate::fmt_http_date(it).try_into().ok()),
            content,
            source: held.and_then(|_| is_stable.then_some(source).ok_or(NotHeld::Unsuitable)),
        })
    }

    /// The tag and the content of a file that the node does not hold.
    fn read_or_keep_open(
        &self,
        file: File,
        version: Version,
        files: &Files,
    ) -> Result<(Option<HeaderValue>, Content), FileError> {
        if version.size <= CHUNK_BYTES {
            let content = read_chunk(&file, &(0..version.size))?;
            let etag = match version.is_current(&file)? {
                true => self.digests.tag(&file, version),
                false if read_chunk(&file, &(0..version.size))? == content => None,
                false => return Err(FileError::Changed),
            };
            return Ok((etag, Content::Read(content)));
        }
        let permit = self.descriptors.clone().try_acquire_owned();
        let permit = permit.map_err(|_| FileError::Overload)?;
        let file = OpenFile::new(file, permit, version, self.queue(&files.root))?;
        Ok((self.digests.tag_if_quick(&file), Content::Open(file)))
    }
}
