//! Which roots of the active config this node cannot serve, and which maintenance pages exist.
//! Requests do not depend on this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use model::reason::Explanation;
use parking_lot::Mutex;
use proxy_config::compiled::{CompiledConfig, Files, ResourceName, Route};
use proxy_inspect::explain::PageState;
use tokio::time::timeout;

use super::error::FileError;
use super::name::FileName;
use super::node::NodeFiles;

/// How long a slow disk may delay a config change. A later refresh examines the remaining roots.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of the roots that routes on this node have.
#[derive(Debug)]
pub struct FileRoots {
    files: Arc<NodeFiles>,
    /// By virtual host and path.
    roots: Mutex<BTreeMap<(ResourceName, Arc<str>), Root>>,
}

/// A root that this node cannot serve.
#[derive(Debug)]
pub struct RootError {
    /// The virtual host, as `Kind/name`.
    pub resource: String,
    /// The problem and its remedy.
    pub explanation: Explanation,
    /// Whether the resource counts as refused. A directory that may still appear is only a warning.
    pub is_refusal: bool,
}

#[derive(Debug)]
struct Root {
    files: Arc<Files>,
    /// Some route has no `to` that would take over if it is missing.
    is_required: bool,
    /// `None` until it has been examined.
    result: Option<Result<(), FileError>>,
    /// The maintenance pages below it, by path.
    pages: BTreeMap<String, Page>,
}

#[derive(Debug, Clone)]
struct Page {
    file: Arc<Files>,
    /// `None` until the disk has shown it.
    state: Option<PageState>,
}

impl FileRoots {
    pub(crate) fn new(files: Arc<NodeFiles>) -> Arc<Self> {
        Arc::new(Self {
            files,
            roots: Mutex::default(),
        })
    }

    /// Examines all roots again, because directories come and go without a config change.
    pub async fn refresh(&self) {
        self.examine(|_| true).await;
    }

    /// One for each root and virtual host.
    pub fn errors(&self) -> Vec<RootError> {
        let roots = self.roots.lock();
        let errors = roots.iter().filter_map(|((host, path), root)| {
            let error = root.result?.err()?;
            let remedy = match error {
                FileError::RootForbidden => "restart the node with a --files-root that contains it",
                FileError::RootMissing if root.is_required => "create it",
                FileError::RootUnreadable => "change its permissions",
                _ => return None,
            };
            Some(RootError {
                resource: format!("VirtualHost/{host}"),
                explanation: Explanation::new(format!("files.root {path}: {error}"), remedy),
                is_refusal: error == FileError::RootForbidden,
            })
        });
        errors.collect()
    }

    /// The status and the cause with which the route fails, if it does so because of its root.
    pub fn failure(&self, route: &Route) -> Option<String> {
        let key = (
            route.virtual_host.clone(),
            route.action.files()?.root.clone(),
        );
        let error = self.roots.lock().get(&key)?.result?.err()?;
        let is_forwarded = error.falls_back() && route.action.split().is_some();
        (!is_forwarded).then(|| format!("{}: {error}", error.status().as_u16()))
    }

    /// The state of the route's maintenance page at the latest refresh, if that is known.
    pub fn maintenance_page(&self, route: &Route) -> Option<PageState> {
        let file = &route.maintenance.as_ref()?.file;
        let roots = self.roots.lock();
        let root = roots.get(&(route.virtual_host.clone(), file.root.clone()))?;
        root.pages.get(file.fallback()?)?.state
    }

    /// Follows a new config, and examines the roots that are unusable, new or have a new page.
    pub(crate) async fn apply(&self, config: &CompiledConfig) {
        self.replace(served(config));
        let is_due = |root: &Root| match root.result {
            Some(Ok(())) => root.pages.values().any(|it| it.state.is_none()),
            result => result != Some(Err(FileError::Timeout)),
        };
        let _ = timeout(APPLY_TIMEOUT, Box::pin(self.examine(is_due))).await;
    }

    fn replace(&self, routes: Vec<&Arc<Route>>) {
        let mut roots = self.roots.lock();
        let earlier = std::mem::take(&mut *roots);
        for route in routes {
            let own = route
                .action
                .files()
                .map(|it| (it, route.action.split().is_none()));
            let page = route.maintenance.as_ref().map(|it| (&it.file, false));
            for (files, is_required) in own.into_iter().chain(page) {
                let entry = roots.entry((route.virtual_host.clone(), files.root.clone()));
                let root = entry.or_insert_with_key(|key| Root {
                    files: files.clone(),
                    is_required: false,
                    result: earlier.get(key).and_then(|it| it.result),
                    pages: BTreeMap::new(),
                });
                root.is_required |= is_required;
            }
            if let Some(file) = route.maintenance.as_ref().map(|it| it.file.clone()) {
                let key = (route.virtual_host.clone(), file.root.clone());
                let path = file.fallback().unwrap_or_default().to_owned();
                let state = earlier.get(&key).and_then(|it| it.pages.get(&path)?.state);
                if let Some(root) = roots.get_mut(&key) {
                    root.pages.insert(path, Page { file, state });
                }
            }
        }
    }

    async fn examine(&self, is_due: fn(&Root) -> bool) {
        let mut due = Vec::new();
        for (key, root) in self.roots.lock().iter().filter(|it| is_due(it.1)) {
            due.push((key.clone(), root.files.clone(), root.pages.clone()));
        }
        for (key, files, pages) in due {
            let mut result = self.files.check_root(&files).await;
            if let Some(root) = self.roots.lock().get_mut(&key) {
                root.result = Some(result);
            }
            for (path, Page { file, .. }) in pages {
                let found = match result {
                    Ok(()) => self.files.probe(file, FileName::NONE).await,
                    Err(error) => Err(error),
                };
                let state = match found {
                    Ok(file) => Some(PageState::Present { size: file.size }),
                    Err(FileError::Timeout) => {
                        result = Err(FileError::Timeout);
                        None
                    }
                    Err(_) => Some(PageState::Absent),
                };
                let mut roots = self.roots.lock();
                if let Some(page) = roots.get_mut(&key).and_then(|it| it.pages.get_mut(&path)) {
                    page.state = state;
                }
            }
            // Each further root on a stalled disk would hold threads of its own.
            if result == Err(FileError::Timeout) {
                return;
            }
        }
    }
}

/// The routes with `files` or `maintenance` that a request to this node can reach.
fn served(config: &CompiledConfig) -> Vec<&Arc<Route>> {
    let routes = config
        .file_hosts
        .iter()
        .filter_map(|name| config.virtual_hosts.get(name))
        .flat_map(|it| it.routes());
    let mut routes = Vec::from_iter(
        routes
            .map(|it| it.1)
            .filter(|it| it.action.files().is_some() || it.maintenance.is_some()),
    );
    if !routes.is_empty() {
        let routers = config.listeners.values().filter_map(|it| it.router());
        let hosts = routers
            .chain([config.services.router()])
            .flat_map(|it| it.virtual_hosts());
        let names = BTreeSet::from_iter(hosts.map(|it| it.name()));
        routes.retain(|it| names.contains(&it.virtual_host));
    }
    routes
}
