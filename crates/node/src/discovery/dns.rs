//! DNS discovery: connects the names in the config to `proxy-dns`, and its results to the proxy.
//!
//! The results are cached on disk, so that a restarted node has endpoints before DNS responds.
//! Names that fail to resolve are reported as warnings.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_gossip::Warning;
use proxy_config::DnsName;
use proxy_config::compiled::{Cluster, CompiledConfig, DiscoveryTarget};
use proxy_dns::{DnsDiscovery, NameStatus, RefreshTimings, Resolver, SavedName};
use proxy_server::{ProxyServer, timestamp};

use crate::last_known_good::{self, LoadError};
use crate::options::NodeOptions;
use crate::runtime::parts::Parts;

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
pub(crate) fn start(
    options: &NodeOptions,
    proxy: &Arc<ProxyServer>,
    config: &CompiledConfig,
    saved: Vec<SavedName>,
) -> DnsDiscovery {
    let resolver = Resolver::new(options.dns_servers.clone());
    let proxy = Arc::clone(proxy);
    let names = DnsDiscovery::new(resolver, RefreshTimings::default(), saved, move |found| {
        proxy.set_discovered(found);
    });
    names.add(&names_in(config.clusters.values()));
    names
}

/// The results cached by the previous run.
pub(crate) fn from_disk(options: &NodeOptions) -> Vec<SavedName> {
    load(&options.data_dir).unwrap_or_else(|error| {
        tracing::error!(fault = %error, "failed to load the cached DNS results");
        Vec::new()
    })
}

fn load(data_dir: &Path) -> Result<Vec<SavedName>, LoadError> {
    let saved = last_known_good::load(data_dir.join(FILE), HEADER)?;
    Ok(saved.unwrap_or_default())
}

/// The names that these clusters use, with duplicates.
fn names_in<'a>(clusters: impl Iterator<Item = &'a Arc<Cluster>>) -> Vec<DnsName> {
    let lookups = clusters.flat_map(|cluster| cluster.lookups.iter());
    let names = lookups.filter_map(|lookup| match &lookup.origin {
        DiscoveryTarget::Name(name) => Some(name.clone()),
        DiscoveryTarget::Service(_) => None,
    });
    names.collect()
}

/// Starts resolving the names that a new config adds, and waits briefly for the results. Call it
/// before applying the config.
pub(crate) async fn resolve_added(
    names: &DnsDiscovery,
    before: &CompiledConfig,
    now: &CompiledConfig,
) {
    let changes = now.clusters.changed_since(&before.clusters);
    let added = names_in(changes.filter_map(|change| change.after));
    names.add_and_wait(&added, FIRST_LOOKUP_TIMEOUT).await;
}

/// Releases the names of the previous config. Call it after applying the new one.
pub(crate) fn forget_removed(names: &DnsDiscovery, before: &CompiledConfig, now: &CompiledConfig) {
    let changes = now.clusters.changed_since(&before.clusters);
    names.remove(&names_in(changes.filter_map(|change| change.before)));
}

/// Keeps the cache on disk up to date; never returns.
pub(crate) async fn save(parts: Arc<Parts>) {
    let mut changes = parts.names.changes();
    loop {
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
        let saving = Arc::clone(&parts);
        let saved = tokio::task::spawn_blocking(move || {
            let path = saving.options.data_dir.join(FILE);
            last_known_good::save(&path, HEADER, &saving.names.saved())
        });
        match saved.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::error!(fault = %error, "failed to save the DNS results; a restart would use older endpoints");
                changes.mark_changed();
            }
            Err(ended) => std::panic::resume_unwind(ended.into_panic()),
        }
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}

/// Tells the others when a name begins to fail, and when it no longer does.
pub(crate) async fn tell(parts: Arc<Parts>) {
    let mut answers = parts.names.lookups();
    let mut told = Vec::new();
    while answers.changed().await.is_ok() {
        let warnings = warnings(&parts.names);
        if warnings != told {
            told = warnings;
            parts.publish();
        }
    }
    std::future::pending().await
}

/// Warnings for the first few names that fail to resolve.
pub(crate) fn warnings(names: &DnsDiscovery) -> Vec<Warning> {
    let failing = names.failing(WARNINGS_MAX);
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
pub(crate) fn describe_origin(names: &DnsDiscovery, origin: &DiscoveryTarget) -> String {
    let status = match origin {
        DiscoveryTarget::Name(name) => names.status(name),
        DiscoveryTarget::Service(_) => None,
    };
    match status.as_ref().and_then(describe_failure) {
        Some(failure) => format!("{origin}: {failure}"),
        None => origin.to_string(),
    }
}

/// How many names there are, how many of them fail, and for how many seconds the first of these does.
pub(crate) fn count(names: &DnsDiscovery) -> (usize, usize, u64) {
    let failing = names.failing(usize::MAX);
    let errors = failing.iter().filter_map(|item| item.error.as_ref());
    let since: Vec<SystemTime> = errors.map(|(since, _)| *since).collect();
    let longest = since.iter().min().and_then(|since| since.elapsed().ok());
    let seconds = longest.map_or(0, |longest| longest.as_secs());
    (names.count(), since.len(), seconds)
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
            whole: "".into(),
        }];
        let path = dir.path().join(FILE);
        last_known_good::save(&path, HEADER, &saved).unwrap();
        assert_eq!(load(dir.path()).unwrap(), saved);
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
