//! DNS discovery: connects the names in the config to `proxy-dns`, and its results to the proxy.
//!
//! The results are cached on disk, so that a restarted node has endpoints before DNS responds.
//! Names that fail to resolve are reported as warnings.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_gossip::Warning;
use node_base::last_known_good::file::{self, LoadError};
use node_base::options::NodeOptions;
use node_base::state::info::NodeInfo;
use proxy_config::DnsName;
use proxy_config::compiled::{Cluster, CompiledConfig, DiscoveryTarget, EndpointLookup};
use proxy_dns::{DnsDiscovery, NameStatus, RefreshTimings, Resolver, SavedName};
use proxy_server::{ProxyServer, timestamp};
use tokio::sync::watch;

/// The file's name in the data directory.
const FILE: &str = "last-known-names.json";
/// The file's header; the number is the format version.
const HEADER: &str = "skein last-known-names 1 ";
/// The shortest time between two writes of the cache.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a config with new names waits for their first lookup before it is applied.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The most failing names that are gossiped. The metrics have the full count.
const WARNINGS_MAX: usize = 3;

/// Starts discovery with the `saved` results and the names in `config`, without waiting for the
/// store, which may open late or never. Results are passed to the proxy.
pub fn start(
    options: &NodeOptions,
    proxy: &Arc<ProxyServer>,
    config: &CompiledConfig,
    saved: Vec<SavedName>,
) -> DnsDiscovery {
    let resolver = Resolver::new(options.dns_servers.clone());
    let receiver = Arc::clone(proxy);
    let discovery = DnsDiscovery::new(resolver, RefreshTimings::default(), saved, move |found| {
        receiver.set_discovered(found);
    });
    let doubts = discovery.doubts();
    proxy.observe_failed_names(move |name| doubts.insert(name));
    discovery.add(&names_in(config.clusters.values()));
    discovery
}

/// The results cached by the previous run.
pub fn from_disk(options: &NodeOptions) -> Vec<SavedName> {
    load(&options.data_dir).unwrap_or_else(|error| {
        tracing::error!(%error, "failed to load the cached DNS results");
        Vec::new()
    })
}

fn load(data_dir: &Path) -> Result<Vec<SavedName>, LoadError> {
    let saved = file::load(data_dir.join(FILE), HEADER)?;
    Ok(saved.unwrap_or_default())
}

/// The names that these clusters use, with duplicates.
fn names_in<'a>(clusters: impl Iterator<Item = &'a Arc<Cluster>>) -> Vec<DnsName> {
    let lookups = clusters.flat_map(|cluster| cluster.lookups.iter());
    let names = lookups.filter_map(|lookup| match &lookup.origin {
        DiscoveryTarget::Name(name) => Some(name.clone()),
        DiscoveryTarget::Service(_) | DiscoveryTarget::LocalInstances(_) => None,
    });
    names.collect()
}

/// Starts resolving the names that a new config adds, and waits briefly for the results. Call it
/// before applying the config.
pub(crate) async fn resolve_added(
    discovery: &DnsDiscovery,
    old: &CompiledConfig,
    new: &CompiledConfig,
) {
    let changes = new.clusters.changed_since(&old.clusters);
    let added = names_in(changes.filter_map(|change| change.after));
    discovery.add_and_wait(&added, FIRST_LOOKUP_TIMEOUT).await;
}

/// Releases the names of the previous config. Call it after applying the new one.
pub(crate) fn forget_removed(discovery: &DnsDiscovery, old: &CompiledConfig, new: &CompiledConfig) {
    let changes = new.clusters.changed_since(&old.clusters);
    discovery.remove(&names_in(changes.filter_map(|change| change.before)));
}

/// Keeps the cache on disk up to date; never returns.
pub async fn persist(discovery: Arc<DnsDiscovery>, info: Arc<NodeInfo>) {
    let mut changes = discovery.changes();
    while changes.changed().await.is_ok() {
        let discovery = Arc::clone(&discovery);
        let save = move |dir: &Path| file::save(&dir.join(FILE), HEADER, &discovery.saved());
        if let Err(error) = info.with_data_dir(save).await {
            tracing::error!(
                %error,
                "failed to save the DNS results; a restart would use older endpoints"
            );
            changes.mark_changed();
        }
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
    std::future::pending().await
}

/// Observes the result of [`warnings`].
pub struct WarningWatch {
    discovery: Arc<DnsDiscovery>,
    lookups: watch::Receiver<u64>,
    current: Vec<Warning>,
}

impl WarningWatch {
    pub fn new(discovery: Arc<DnsDiscovery>) -> Self {
        Self {
            lookups: discovery.lookups(),
            discovery,
            current: Vec::new(),
        }
    }

    /// Waits until a lookup changes the warnings. Cancel safe.
    pub async fn changed(&mut self) {
        while self.lookups.changed().await.is_ok() {
            let warnings = warnings(&self.discovery);
            if warnings != self.current {
                self.current = warnings;
                return;
            }
        }
        std::future::pending().await
    }
}

/// Warnings for the first few names that fail to resolve.
pub fn warnings(discovery: &DnsDiscovery) -> Vec<Warning> {
    let failing = discovery.failing(WARNINGS_MAX);
    let warnings = failing.iter().filter_map(|status| {
        Some(Warning {
            about: format!("name {}", status.name),
            fault: describe_failure(status)?,
        })
    });
    warnings.collect()
}

/// Why a name fails to resolve, since when, and with what effect.
fn describe_failure(status: &NameStatus) -> Option<String> {
    let (since, text) = status.error.as_ref()?;
    let effect = match status.endpoints {
        0 => "it has no endpoints".to_owned(),
        1 => "using the last known endpoint".to_owned(),
        known => format!("using the {known} last known endpoints"),
    };
    Some(format!("{text}, since {}; {effect}", timestamp(*since)))
}

/// Describes a cluster's source of endpoints for `explain`, including any DNS failure.
pub fn describe_lookup(discovery: &DnsDiscovery, lookup: &EndpointLookup) -> String {
    let status = match &lookup.origin {
        DiscoveryTarget::Name(name) => discovery.status(name),
        DiscoveryTarget::Service(_) | DiscoveryTarget::LocalInstances(_) => None,
    };
    match status.as_ref().and_then(describe_failure) {
        Some(failure) => format!("{lookup}: {failure}"),
        None => lookup.to_string(),
    }
}

/// The values of the DNS metrics.
pub struct DnsStats {
    pub names: usize,
    pub failing: usize,
    /// Zero if no name is failing.
    pub longest_failure: Duration,
}

pub fn stats(discovery: &DnsDiscovery) -> DnsStats {
    let failing = discovery.failing(usize::MAX);
    let errors = failing.iter().filter_map(|status| status.error.as_ref());
    let starts: Vec<SystemTime> = errors.map(|(since, _)| *since).collect();
    let longest = starts.iter().min().and_then(|since| since.elapsed().ok());
    DnsStats {
        names: discovery.count(),
        failing: starts.len(),
        longest_failure: longest.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_cached_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path()).unwrap().is_empty());
        let saved = vec![SavedName {
            name: "api.internal:80".to_owned(),
            found: Vec::new(),
            fqdn: "".into(),
        }];
        let path = dir.path().join(FILE);
        file::save(&path, HEADER, &saved).unwrap();
        assert_eq!(load(dir.path()).unwrap(), saved);
        let text = std::fs::read_to_string(&path).unwrap();
        let released_format = r#"[{"name":"api.internal:80","found":[],"whole":""}]"#;
        assert!(text.ends_with(released_format), "{text}");
        std::fs::write(&path, b"skein last-known-names 1 00000000\n[]").unwrap();
        assert!(matches!(load(dir.path()), Err(LoadError::Corrupt { .. })));
    }

    #[test]
    fn a_failure_reports_its_start_and_effect() {
        let status = |endpoints| NameStatus {
            name: "api.internal:80".parse().unwrap(),
            endpoints,
            error: Some((SystemTime::UNIX_EPOCH, "timed out".to_owned())),
        };
        let text = describe_failure(&status(2)).unwrap();
        assert_eq!(
            text,
            "timed out, since 1970-01-01T00:00:00.000Z; using the 2 last known endpoints"
        );
        assert!(
            describe_failure(&status(0))
                .unwrap()
                .ends_with("it has no endpoints")
        );
    }
}
