//! `--settings-dir`: the directories that containers mount to get the files of their Settings.
//!
//! Only root can enter the top directory. So the files below it can be readable by every user,
//! whichever one a container switches to.

use std::cell::RefCell;
use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;
use std::{fs, io};

use proxy_config::compiled::is_dns_label;
use service_local::protocol::{NodeMessage, Open, RefusalKind, RunMessage};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::engine::Mount;
use crate::run::session::Node;
use crate::run::settings::Values;
use crate::run::settings::directory::{Directory, Readers, create_private, entries};

/// Has a record of what each running container has read, named by its pid.
const RECORDS: &str = ".containers";
/// How often the directories without a running container are brought up to date.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Lets the task of a container that has exited release its directory.
const REFRESH_DELAY: Duration = Duration::from_millis(200);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The directories `NAMESPACE/SERVICE` and `NAMESPACE/SERVICE.SUFFIX` below one root.
pub(super) struct Volumes {
    root: PathBuf,
    in_use: RefCell<HashMap<PathBuf, Weak<RefCell<Directory>>>>,
    /// Notified when a container exits.
    pub(super) exits: Notify,
}

impl Volumes {
    pub(super) fn open(root: &Path) -> io::Result<Self> {
        create_private(root)?;
        let root = root.canonicalize()?;
        let status = root.metadata()?;
        if status.uid() != 0 || status.mode() & 0o077 != 0 {
            return Err(io::Error::other(
                "it must belong to root, and have the mode 700",
            ));
        }
        create_private(&root.join(RECORDS))?;
        Ok(Self {
            root,
            in_use: RefCell::default(),
            exits: Notify::new(),
        })
    }

    pub(super) fn record_of(&self, pid: i32) -> PathBuf {
        self.root.join(RECORDS).join(pid.to_string())
    }

    /// The directory that a container of `open`'s Service has mounted, if any.
    pub(super) fn mounted(
        &self,
        mounts: &[Mount],
        open: &Open,
    ) -> Result<Option<Rc<RefCell<Directory>>>, String> {
        let mut below = mounts.iter().filter_map(|mount| {
            let path = mount.source.canonicalize().ok()?;
            path.starts_with(&self.root).then_some((path, mount))
        });
        let Some((path, mount)) = below.next() else {
            return Ok(None);
        };
        let is_own = |it: Open| it.namespace == open.namespace && it.service == open.service;
        // In a writable directory, the container could redirect root's writes with a link.
        if mount.is_writable || below.next().is_some() || !self.request(&path).is_some_and(is_own) {
            let expected = self.root.join(&open.namespace).join(&open.service);
            return Err(format!(
                "mount only the directory {}, and read-only",
                expected.display()
            ));
        }
        if let Some(shared) = self.shared(&path) {
            return Ok(Some(shared));
        }
        let directory = Directory::open(&path, Readers::Containers);
        let directory = directory.map_err(|error| format!("{}: {error}", path.display()))?;
        let directory = Rc::new(RefCell::new(directory));
        self.in_use
            .borrow_mut()
            .insert(path, Rc::downgrade(&directory));
        Ok(Some(directory))
    }

    /// Keeps the files ready for the next container. One that exits at once over missing or bad
    /// files is never attached, and would otherwise never get better ones.
    pub(super) async fn refresh(self: Rc<Self>, node: Node) {
        loop {
            let _ = timeout(REFRESH_INTERVAL, self.exits.notified()).await;
            sleep(REFRESH_DELAY).await;
            self.in_use
                .borrow_mut()
                .retain(|_, it| it.strong_count() > 0);
            for record in entries(&self.root.join(RECORDS)) {
                if record
                    .file_name()
                    .is_some_and(|pid| !Path::new("/proc").join(pid).exists())
                {
                    let _ = fs::remove_file(record);
                }
            }
            for path in entries(&self.root).flat_map(|it| entries(&it)) {
                if self.shared(&path).is_none()
                    && let Some(open) = self.request(&path)
                    && let Ok(Some(files)) = timeout(FETCH_TIMEOUT, fetch(&node, &open)).await
                    && self.shared(&path).is_none()
                    && let Err(error) = Directory::open(&path, Readers::Containers)
                        .and_then(|mut it| it.write(&files))
                {
                    tracing::warn!(%error, ?path, "failed to write settings");
                }
            }
        }
    }

    fn shared(&self, path: &Path) -> Option<Rc<RefCell<Directory>>> {
        self.in_use.borrow().get(path)?.upgrade()
    }

    /// The request for the Settings that belong in `path`.
    fn request(&self, path: &Path) -> Option<Open> {
        let (namespace, name) = path
            .strip_prefix(&self.root)
            .ok()?
            .to_str()?
            .rsplit_once('/')?;
        let service = name.split('.').next()?;
        (is_dns_label(namespace) && is_dns_label(service)).then(|| Open {
            namespace: namespace.to_owned(),
            service: service.to_owned(),
            instance: None,
            workload: None,
            takes_settings: true,
        })
    }
}

/// A Service that may not run here has no files. Returns `None` if the node does not know.
async fn fetch(node: &Node, open: &Open) -> Option<Values> {
    let mut channel = node.connect().await.ok()?;
    channel.send(&RunMessage::Open(open.clone())).ok()?;
    loop {
        match channel.receive().await.ok()? {
            NodeMessage::Settings(settings) => return Some(settings.files.into()),
            NodeMessage::Refused(it) => {
                return (it.kind != RefusalKind::Unavailable).then(Values::default);
            }
            NodeMessage::Accepted { .. } => return None,
            _ => {}
        }
    }
}
