//! Endpoints that are found by name: from the config to DNS, and from there to the proxy.
//!
//! Owns their copy on disk, which serves from the start until DNS answers, and what is told of names that
//! fail. Never asks by itself: `proxy-dns` does.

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
/// The first words of the file; the number is the format.
const HEADER: &str = "skein last-known-names 1 ";
/// The copy on disk is at most so much older than what is served.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// A config with names that nobody asked for yet waits so long for DNS before it comes into force.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// So many names that fail are told to the others; the metrics tell how many there are.
const WARNINGS_MAX: usize = 3;

/// The names that were known before, and those that this config asks for: the store, which has a newer
/// one, may open late or never. The proxy is told where they led.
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

/// Those that the last run knew.
pub(crate) fn from_disk(options: &NodeOptions) -> Vec<SavedName> {
    load(&options.data_dir).unwrap_or_else(|error| {
        tracing::error!(fault = %error, "no resolved names of before");
        Vec::new()
    })
}

fn load(data_dir: &Path) -> Result<Vec<SavedName>, LoadError> {
    let saved = last_known_good::load(data_dir.join(FILE), HEADER)?;
    Ok(saved.unwrap_or_default())
}

/// The names that these clusters ask for, each as often as it is there.
fn names_in<'a>(clusters: impl Iterator<Item = &'a Arc<Cluster>>) -> Vec<DnsName> {
    let lookups = clusters.flat_map(|cluster| cluster.lookups.iter());
    let names = lookups.filter_map(|lookup| match &lookup.origin {
        DiscoveryTarget::Name(name) => Some(name.clone()),
        DiscoveryTarget::Service(_) => None,
    });
    names.collect()
}

/// Before a config comes into force in place of another: waits until its names lead somewhere, but not
/// for long.
pub(crate) async fn resolve_added(
    names: &DnsDiscovery,
    before: &CompiledConfig,
    now: &CompiledConfig,
) {
    let changes = now.clusters.changed_since(&before.clusters);
    let added = names_in(changes.filter_map(|change| change.after));
    names.add_and_wait(&added, FIRST_LOOKUP_TIMEOUT).await;
}

/// Once it is in force: nobody needs the names of the one before.
pub(crate) fn forget_removed(names: &DnsDiscovery, before: &CompiledConfig, now: &CompiledConfig) {
    let changes = now.clusters.changed_since(&before.clusters);
    names.remove(&names_in(changes.filter_map(|change| change.before)));
}

/// Keeps the copy on disk up to date, for as long as this node runs.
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
                tracing::error!(fault = %error, "cannot save where names lead; a restart would begin with older endpoints");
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

/// Some of the names that fail. The config is in force all the same.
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

/// What is wrong with a name, since when, and what that means.
fn describe_failure(status: &NameStatus) -> Option<String> {
    let (since, text) = status.error.as_ref()?;
    let effect = match status.endpoints {
        0 => "it leads nowhere".to_owned(),
        1 => "the endpoint of before is used".to_owned(),
        known => format!("the {known} endpoints of before are used"),
    };
    Some(format!("{text}, since {}; {effect}", timestamp(*since)))
}

/// How it stands with where a cluster looks for endpoints.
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
    fn where_a_name_led_is_on_the_disk() {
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
    fn a_name_that_fails_says_since_when_and_what_is_served_meanwhile() {
        let status = |endpoints| NameStatus {
            name: "api.internal:80".parse().unwrap(),
            endpoints,
            error: Some((SystemTime::UNIX_EPOCH, "timed out".to_owned())),
        };
        let text = describe_failure(&status(2)).unwrap();
        assert_eq!(
            text,
            "timed out, since 1970-01-01T00:00:00.000Z; the 2 endpoints of before are used"
        );
        assert!(
            describe_failure(&status(0))
                .unwrap()
                .ends_with("it leads nowhere")
        );
    }
}
