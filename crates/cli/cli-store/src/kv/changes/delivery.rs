//! `skein kv apply --wait`: waits until the instances that follow a prefix over HTTP hold its keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cli_base::client::options::duration;
use cli_base::client::session::Session;
use cli_base::client::views::{ABSENCE_MAX, ViewQuery, short_name};
use cli_base::error::{CommandError, DiagnosticLine, ErrorKind};
use cli_base::output::Output;
use mesh_report::view::{Instances, KeysRow, KeysState, MissingNode, ViewName};
use store_api::etcdserverpb::RangeRequest;

use crate::kv::listing::next_page;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(super) struct WaitFlag {
    /// Wait up to DURATION until every instance that follows the prefix over HTTP has its keys
    /// [default: 30s]
    #[arg(
        long,
        value_name = "DURATION",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "30s",
        value_parser = duration,
        conflicts_with = "dry_run"
    )]
    wait: Option<Duration>,
}

/// What the views have shown so far. Instances are named with their Service.
#[derive(Default)]
struct Progress {
    /// They have had the change, even if the keys have changed again since.
    done: BTreeSet<String>,
    /// The followers that lack it.
    behind: BTreeMap<String, Follower>,
    /// The followers that have exited before they confirmed it.
    ended: BTreeSet<String>,
    /// What else the last view has left open.
    awaited: Vec<String>,
    /// What cannot be waited for.
    warnings: Vec<String>,
}

struct Follower {
    row: KeysRow,
    /// Since when its node reports without it.
    absent_since: Option<Instant>,
}

/// A wait that knows the followers from before the write, which the change may crash.
pub(super) struct Wait {
    prefix: Bytes,
    limit: Duration,
    progress: Progress,
}

impl WaitFlag {
    /// Call it before the write.
    pub(super) async fn begin(
        &self,
        prefix: &Bytes,
        session: &Session,
    ) -> Result<Option<Wait>, CommandError> {
        let Some(limit) = self.wait else {
            return Ok(None);
        };
        let view = query().send::<Instances>(session).await.map_err(|error| {
            let message = format!(
                "nothing was written, because --wait cannot list the instances, which needs `read` \
                 on /skein/config/NAMESPACE/ of their Service: {}",
                error.message
            );
            CommandError::new(error.kind, message)
        })?;
        Ok(Some(Wait {
            prefix: prefix.clone(),
            limit,
            progress: Progress::awaiting(&view, prefix),
        }))
    }
}

fn query() -> ViewQuery {
    ViewQuery::new(ViewName::Instances)
        .with("settings", Some(true))
        .with("limit", Some(u32::MAX))
}

impl Wait {
    /// Call it after the write. It also waits if nothing was written, so that it can be repeated.
    pub(super) async fn run(
        self,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let (prefix, limit, mut progress) = (&self.prefix, self.limit, self.progress);
        let start = Instant::now();
        let revision = revision(prefix, session)
            .await
            .map_err(|it| unchecked(&it.message))?;
        loop {
            match query().send::<Instances>(session).await {
                Ok(view) => progress.observe(&view, prefix, revision, Instant::now()),
                Err(error) if error.kind == ErrorKind::Unreachable => {
                    progress.awaited = vec![error.message];
                }
                Err(error) => return Err(unchecked(&error.message)),
            }
            let is_done = progress.behind.is_empty() && progress.awaited.is_empty();
            if is_done || start.elapsed() >= limit {
                return progress.finish(is_done, output);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// A revision of the store that includes the write.
async fn revision(prefix: &[u8], session: &Session) -> Result<i64, CommandError> {
    let mut request = RangeRequest {
        key: Bytes::from([prefix, b"\0"].concat()),
        count_only: true,
        ..Default::default()
    };
    let page = Box::pin(next_page(session.store(), &mut request)).await?;
    Ok(page.header.map_or(0, |it| it.revision))
}

fn unchecked(cause: &str) -> CommandError {
    let message = format!("the keys are written, but their instances cannot be checked: {cause}");
    CommandError::new(ErrorKind::NotApplied, message)
}

/// Whether a read of `key`, which may be a prefix, can include keys below `prefix`.
fn overlaps(key: &str, prefix: &[u8]) -> bool {
    key.as_bytes().starts_with(prefix) || (key.ends_with('/') && prefix.starts_with(key.as_bytes()))
}

impl Progress {
    /// Awaits the followers in a view from before the write.
    fn awaiting(view: &Instances, prefix: &[u8]) -> Self {
        let mut progress = Self::default();
        for service in &view.services {
            let rows = service.keys.iter().flat_map(|it| &it.instances);
            for row in rows.filter(|it| it.follows && it.keys.iter().any(|it| overlaps(it, prefix)))
            {
                let name = format!("{}: {}", short_name(&service.name), row.name());
                let follower = Follower {
                    row: KeysRow {
                        state: KeysState::Unknown,
                        ..row.clone()
                    },
                    absent_since: None,
                };
                progress.behind.insert(name, follower);
            }
        }
        progress
    }

    fn observe(&mut self, view: &Instances, prefix: &[u8], revision: i64, now: Instant) {
        let (server, missing) = (&view.origin.reported_by, &view.origin.missing);
        (self.awaited, self.warnings) = (Vec::new(), Vec::new());
        if view.keys_revision.is_none_or(|it| it < revision) {
            return self.awaited.push(match view.keys_revision {
                Some(_) => format!("the server {server} has not applied revision {revision}"),
                None => format!("the server {server} reports no keys of instances, as in 0.6"),
            });
        }
        let overlaps = |key: &String| overlaps(key, prefix);
        let (earlier, mut is_used) = (std::mem::take(&mut self.behind), false);
        for service in &view.services {
            let Some(keys) = &service.keys else { continue };
            let is_home = overlaps(&keys.prefix);
            is_used |= is_home;
            for row in &keys.instances {
                let name = format!("{}: {}", short_name(&service.name), row.name());
                // A node that has just restarted has not seen the next read yet.
                let is_known_follower = row.keys.is_empty() && earlier.contains_key(&name);
                let is_affected = row.keys.iter().any(overlaps) || (row.keys.is_empty() && is_home);
                if self.done.contains(&name) || !(is_affected || is_known_follower) {
                    continue;
                }
                self.ended.remove(&name);
                if row.state == KeysState::Current {
                    self.done.insert(name);
                } else if row.follows || is_known_follower {
                    let follower = Follower {
                        row: row.clone(),
                        absent_since: None,
                    };
                    self.behind.insert(name, follower);
                } else {
                    self.warnings.push(describe(&name, row));
                }
            }
        }
        self.keep_absent(earlier, missing, now);
        for node in missing.iter().filter(|_| is_used) {
            let line = format!(
                "the instances on {} are unknown: it {}",
                node.node, node.reason
            );
            // Gossip still sees any other node, so its instances may be running.
            if ["is down", "has stopped"].contains(&&*node.reason) {
                self.warnings.push(line);
            } else {
                self.awaited.push(line);
            }
        }
        if view.omitted > 0 {
            self.warnings.push(format!(
                "{} services are unknown: there are too many",
                view.omitted
            ));
        }
    }

    /// A follower has exited only if its node reports without it for longer than it needs to reconnect.
    fn keep_absent(
        &mut self,
        earlier: BTreeMap<String, Follower>,
        missing: &[MissingNode],
        now: Instant,
    ) {
        for (name, mut follower) in earlier {
            let is_reporting = missing.iter().all(|it| it.node != follower.row.node);
            follower.absent_since = is_reporting.then(|| follower.absent_since.unwrap_or(now));
            let has_exited = follower
                .absent_since
                .is_some_and(|it| now >= it + ABSENCE_MAX);
            if self.done.contains(&name) || self.behind.contains_key(&name) {
                continue;
            }
            if has_exited {
                self.ended.insert(name);
            } else {
                self.behind.insert(name, follower);
            }
        }
    }

    fn finish(self, is_done: bool, output: &mut Output<'_>) -> Result<(), CommandError> {
        for warning in &self.warnings {
            output.note(&format!("warning: {warning}"));
        }
        let (done, all) = (
            self.done.len(),
            self.done.len() + self.behind.len() + self.ended.len(),
        );
        if is_done && self.ended.is_empty() {
            output.note(&match done {
                0 => "no instance is known to follow these keys over HTTP".to_owned(),
                1 => "1 instance has the keys".to_owned(),
                _ => format!("{done} instances have the keys"),
            });
            return Ok(());
        }
        let message = format!(
            "the keys are written, but only {done} of {all} known instances have \
             them; see `skein services SERVICE`"
        );
        let mut error = CommandError::new(ErrorKind::NotApplied, message);
        let behind = self.behind.iter().map(|(name, it)| describe(name, &it.row));
        let ended =
            (self.ended.iter()).map(|name| format!("{name} ended before it confirmed the keys"));
        let lines = ended.chain(behind).chain(self.awaited);
        error
            .diagnostics
            .extend(lines.map(DiagnosticLine::from_text));
        Err(error)
    }
}

fn describe(name: &str, row: &KeysRow) -> String {
    let state = match row.state {
        KeysState::Behind => "does not have the keys",
        KeysState::Current | KeysState::Unknown => "is unknown",
    };
    let reason = row.reason.iter().map(|it| format!(": {it}"));
    let error = row.last_error.iter();
    let error = error.map(|it| format!(" (last error: {} {})", it.status, it.message));
    format!("{name} {state}{}", String::from_iter(reason.chain(error)))
}

#[cfg(test)]
mod tests {
    use mesh_report::view::{ServiceInstances, ServiceKeys};

    use super::*;

    fn follower(key: &str, state: KeysState) -> KeysRow {
        KeysRow {
            node: "n1".into(),
            id: "pid 1".into(),
            state,
            follows: true,
            keys: vec![key.into()],
            ..KeysRow::default()
        }
    }

    fn view(rows: &[KeysRow]) -> Instances {
        let keys = ServiceKeys {
            prefix: "shop/".into(),
            instances: rows.to_vec(),
        };
        Instances {
            keys_revision: Some(5),
            services: vec![ServiceInstances {
                name: "default/shop".into(),
                keys: Some(keys),
                ..ServiceInstances::default()
            }],
            ..Instances::default()
        }
    }

    /// The views are [`ABSENCE_MAX`] apart.
    fn is_done(views: &[Instances], prefix: &str) -> bool {
        let (mut progress, start) = (Progress::default(), Instant::now());
        for (number, view) in (0..).zip(views) {
            progress.observe(view, prefix.as_bytes(), 5, start + ABSENCE_MAX * number);
        }
        progress.behind.is_empty() && progress.awaited.is_empty()
    }

    #[test]
    fn only_followers_of_overlapping_keys_are_awaited() {
        for (followed, prefix, is_awaited) in [
            ("shop/", "shop/", true),
            ("shop/", "shop/db/", true),
            ("shop/workers", "shop/", true),
            ("shared/", "shared/", true),
            ("shop/db", "shop/db/", false),
            ("shop/flags/", "shop/db/", false),
            ("shop/", "shopping/", false),
        ] {
            let views = [view(&[follower(followed, KeysState::Behind)])];
            assert_eq!(is_done(&views, prefix), !is_awaited, "{followed} {prefix}");
        }
    }

    #[test]
    fn a_follower_that_the_change_ends_is_named() {
        let before = view(&[follower("shop/", KeysState::Current)]);
        for (prefix, after, ended) in [
            ("shop/", view(&[]), 1),
            ("shop/", before.clone(), 0),
            ("blog/", view(&[]), 0),
        ] {
            let (mut progress, start) = (
                Progress::awaiting(&before, prefix.as_bytes()),
                Instant::now(),
            );
            for now in [start, start + ABSENCE_MAX] {
                progress.observe(&after, prefix.as_bytes(), 5, now);
            }
            assert!(progress.behind.is_empty());
            assert_eq!(progress.ended.len(), ended, "{prefix}");
        }
    }

    #[test]
    fn a_node_without_a_report_is_awaited_unless_it_is_down() {
        for (reason, is_awaited) in [("is down", false), ("did not respond in time", true)] {
            let (mut view, node) = (view(&[]), "n2".to_owned());
            view.origin.missing.push(MissingNode {
                node,
                reason: reason.into(),
                unresponsive: Some(is_awaited),
            });
            assert_eq!(is_done(&[view.clone()], "shop/"), !is_awaited);
            assert!(is_done(&[view], "blog/"), "no Service has that prefix");
        }
    }

    #[test]
    fn only_evidence_or_an_exit_ends_the_wait_for_a_follower() {
        let [behind, current] =
            [KeysState::Behind, KeysState::Current].map(|it| view(&[follower("shop/", it)]));
        let mut node_down = view(&[]);
        node_down.origin.missing.push(MissingNode {
            node: "n1".into(),
            reason: "is down".into(),
            unresponsive: Some(false),
        });
        let restarted = view(&[KeysRow {
            follows: false,
            keys: Vec::new(),
            ..follower("", KeysState::Unknown)
        }]);
        let [lagging, old] = [Some(4), None].map(|keys_revision| Instances {
            keys_revision,
            ..current.clone()
        });
        for (next, expected) in [
            (&current, true),
            (&view(&[]), true),
            (&node_down, false),
            (&restarted, false),
            (&lagging, false),
            (&old, false),
        ] {
            assert_eq!(
                is_done(&[behind.clone(), next.clone(), next.clone()], "shop/"),
                expected,
                "{next:?}"
            );
        }
        let reconnecting = [behind.clone(), view(&[]), node_down, view(&[]), restarted];
        for count in 1..=reconnecting.len() {
            assert!(!is_done(&reconnecting[..count], "shop/"), "{count}");
        }
        assert!(is_done(&[behind.clone(), current.clone()], "shop/"));
        assert!(
            is_done(&[current, behind], "shop/"),
            "the keys have changed again"
        );
    }
}
