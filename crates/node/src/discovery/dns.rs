//! Endpoints that are found by name: from the config to DNS, and from there to the proxy.
//!
//! Owns their copy on disk, which serves from the start until DNS answers, and what is told of names that
//! fail. Never asks by itself: `proxy-dns` does.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mesh_gossip::Warning;
use proxy_config::DnsName;
use proxy_config::compiled::{Cluster, CompiledConfig, Origin};
use proxy_dns::{Kept, Names, Resolver, Standing, Times};
use proxy_server::{ProxyServer, timestamp};

use crate::last_known_good::{self, LoadError};
use crate::options::NodeOptions;
use crate::runtime::parts::Parts;

/// The file's name in the data directory.
const FILE: &str = "last-known-names.json";
/// The first words of the file; the number is the format.
const HEADER: &str = "skein last-known-names 1 ";
/// The copy on disk is at most so much older than what is served.
const SAVE_EVERY: Duration = Duration::from_secs(5);
/// A config with names that nobody asked for yet waits so long for DNS before it comes into force.
const FIRST_ANSWER: Duration = Duration::from_secs(1);
/// So many names that fail are told to the others; the metrics tell how many there are.
const TOLD_MAX: usize = 3;

/// The names that were known before, and those that this config asks for: the store, which has a newer
/// one, may open late or never. The proxy is told where they led.
pub(crate) fn start(
    options: &NodeOptions,
    proxy: &Arc<ProxyServer>,
    config: &CompiledConfig,
    before: Vec<Kept>,
) -> Names {
    let resolver = Resolver::new(options.dns_servers.clone());
    let proxy = Arc::clone(proxy);
    let names = Names::new(resolver, Times::default(), before, move |found| {
        proxy.set_found(found);
    });
    names.add(&wanted(config.clusters.values()));
    names
}

/// Those that the last run knew.
pub(crate) fn from_disk(options: &NodeOptions) -> Vec<Kept> {
    load(&options.data_dir).unwrap_or_else(|fault| {
        tracing::error!(%fault, "no resolved names of before");
        Vec::new()
    })
}

fn load(data_dir: &Path) -> Result<Vec<Kept>, LoadError> {
    let kept = last_known_good::load(data_dir.join(FILE), HEADER)?;
    Ok(kept.unwrap_or_default())
}

/// The names that these clusters ask for, each as often as it is there.
fn wanted<'a>(clusters: impl Iterator<Item = &'a Arc<Cluster>>) -> Vec<DnsName> {
    let lookups = clusters.flat_map(|cluster| cluster.lookups.iter());
    let names = lookups.filter_map(|lookup| match &lookup.origin {
        Origin::Name(name) => Some(name.clone()),
        Origin::Service(_) => None,
    });
    names.collect()
}

/// Before a config comes into force in place of another: waits until its names lead somewhere, but not
/// for long.
pub(crate) async fn prepare(names: &Names, before: &CompiledConfig, now: &CompiledConfig) {
    let changes = now.clusters.changed_since(&before.clusters);
    let added = wanted(changes.filter_map(|change| change.now));
    names.want(&added, FIRST_ANSWER).await;
}

/// Once it is in force: nobody needs the names of the one before.
pub(crate) fn settle(names: &Names, before: &CompiledConfig, now: &CompiledConfig) {
    let changes = now.clusters.changed_since(&before.clusters);
    names.forget(&wanted(changes.filter_map(|change| change.before)));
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
            last_known_good::save(&path, HEADER, &saving.names.kept())
        });
        match saved.await {
            Ok(Ok(())) => {}
            Ok(Err(fault)) => {
                tracing::error!(%fault, "cannot save where names lead; a restart would begin with older endpoints");
                changes.mark_changed();
            }
            Err(ended) => std::panic::resume_unwind(ended.into_panic()),
        }
        tokio::time::sleep(SAVE_EVERY).await;
    }
}

/// Tells the others when a name begins to fail, and when it no longer does.
pub(crate) async fn tell(parts: Arc<Parts>) {
    let mut answers = parts.names.answers();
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
pub(crate) fn warnings(names: &Names) -> Vec<Warning> {
    let failing = names.failing(TOLD_MAX);
    let warnings = failing.iter().filter_map(|standing| {
        Some(Warning {
            about: format!("name {}", standing.name),
            fault: trouble(standing)?,
        })
    });
    warnings.collect()
}

/// What is wrong with a name, since when, and what that means.
fn trouble(standing: &Standing) -> Option<String> {
    let (since, text) = standing.fault.as_ref()?;
    let means = match standing.endpoints {
        0 => "it leads nowhere".to_owned(),
        1 => "the endpoint of before is used".to_owned(),
        known => format!("the {known} endpoints of before are used"),
    };
    Some(format!("{text}, since {}; {means}", timestamp(*since)))
}

/// How it stands with where a cluster looks for endpoints.
pub(crate) fn told(names: &Names, origin: &Origin) -> String {
    let known = match origin {
        Origin::Name(name) => names.standing(name),
        Origin::Service(_) => None,
    };
    match known.as_ref().and_then(trouble) {
        Some(trouble) => format!("{origin}: {trouble}"),
        None => origin.to_string(),
    }
}

/// How many names there are, how many of them fail, and for how many seconds the first of these does.
pub(crate) fn count(names: &Names) -> (usize, usize, u64) {
    let failing = names.failing(usize::MAX);
    let faults = failing.iter().filter_map(|one| one.fault.as_ref());
    let since: Vec<SystemTime> = faults.map(|(since, _)| *since).collect();
    let longest = since.iter().min().and_then(|since| since.elapsed().ok());
    let seconds = longest.map_or(0, |longest| longest.as_secs());
    (names.count(), since.len(), seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn where_a_name_led_is_on_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        assert!(load(folder.path()).unwrap().is_empty());
        let kept = vec![Kept {
            name: "api.internal:80".to_owned(),
            found: Vec::new(),
            whole: "".into(),
        }];
        let path = folder.path().join(FILE);
        last_known_good::save(&path, HEADER, &kept).unwrap();
        assert_eq!(load(folder.path()).unwrap(), kept);
        std::fs::write(&path, b"skein last-known-names 1 00000000\n[]").unwrap();
        assert!(matches!(
            load(folder.path()),
            Err(LoadError::Damaged { .. })
        ));
    }

    #[test]
    fn a_name_that_fails_says_since_when_and_what_is_served_meanwhile() {
        let standing = |endpoints| Standing {
            name: "api.internal:80".parse().unwrap(),
            endpoints,
            fault: Some((SystemTime::UNIX_EPOCH, "timed out".to_owned())),
        };
        let told = trouble(&standing(2)).unwrap();
        assert_eq!(
            told,
            "timed out, since 1970-01-01T00:00:00.000Z; the 2 endpoints of before are used"
        );
        assert!(trouble(&standing(0)).unwrap().ends_with("it leads nowhere"));
    }
}
