//! Which version of its keys each local instance holds, as its reads over HTTP show.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use mesh_report::report::{Report, ReportRequest};
use mesh_report::view::{HeldKeys, KeysError, KeysHolder};
use node_base::state::active_config::ActiveConfig;
use node_config::staging::record::unix_ms;
use node_mesh::reports::ReportPart;
use parking_lot::Mutex;
use proxy_config::compiled::ResourceName;
use proxy_server::Identified;
use store_server::{KeyRead, KeyTarget};
use tokio::sync::watch;
use tonic::codegen::http::{HeaderValue, StatusCode};

/// A key that was not asked for during this time is no longer followed, if others are. It exceeds
/// the longest wait.
pub(super) const IDLE_MAX: Duration = Duration::from_mins(11);
/// Longer keys are not tracked, and longer tags and errors are cut.
const TEXT_MAX: usize = 512;

/// The instances of this node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Followers(Arc<Mutex<BTreeMap<ResourceName, Vec<Listed>>>>);

struct Listed {
    /// The connections of an instance have receivers of the same channel.
    revoked: watch::Receiver<bool>,
    follower: Arc<Follower>,
}

/// Keeps an instance listed until it is dropped.
pub(crate) struct Listing {
    followers: Followers,
    service: ResourceName,
    follower: Arc<Follower>,
}

/// The reads of one instance.
pub(crate) struct Follower {
    id: String,
    reads: Mutex<BTreeMap<KeyTarget, Read>>,
    last_error: Mutex<Option<KeysError>>,
}

struct Read {
    tag: Option<String>,
    since_ms: Option<u64>,
    follows: bool,
    asked: Instant,
}

/// Adds the instances of the Services with keys to this node's report.
#[derive(Clone)]
pub struct FollowerReports {
    pub(crate) followers: Followers,
    pub(crate) active: watch::Receiver<Arc<ActiveConfig>>,
}

impl Followers {
    pub(crate) fn add(&self, identity: Identified, id: String) -> Listing {
        let Identified { service, revoked } = identity;
        let follower = Arc::new(Follower::new(id));
        let listed = Listed {
            revoked,
            follower: Arc::clone(&follower),
        };
        self.0
            .lock()
            .entry(service.clone())
            .or_default()
            .push(listed);
        Listing {
            followers: self.clone(),
            service,
            follower,
        }
    }

    /// The instance that has opened a connection.
    pub(crate) fn find(&self, caller: &Identified) -> Option<Arc<Follower>> {
        let all = self.0.lock();
        let mut listed = all.get(&caller.service)?.iter();
        let found = listed.find(|it| it.revoked.same_channel(&caller.revoked))?;
        Some(Arc::clone(&found.follower))
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        let mut all = self.followers.0.lock();
        if let Some(listed) = all.get_mut(&self.service) {
            listed.retain(|it| !Arc::ptr_eq(&it.follower, &self.follower));
            if listed.is_empty() {
                all.remove(&self.service);
            }
        }
    }
}

impl Follower {
    fn new(id: String) -> Self {
        Self {
            id,
            reads: Mutex::default(),
            last_error: Mutex::default(),
        }
    }

    /// A client that sends tags shows with them what it has taken. A response would not: it also
    /// reaches the socket of a program that hangs.
    pub(super) fn requested(&self, request: &KeyRead, now: Instant) {
        let (mut reads, target) = (self.reads.lock(), &request.target);
        if target.key.len() > TEXT_MAX {
            return;
        }
        if reads.len() >= KeysHolder::HELD_MAX && !reads.contains_key(target) {
            let least = reads.iter().min_by_key(|(_, it)| (it.rank(now), it.asked));
            let least = least.map(|(target, _)| target.clone());
            reads.retain(|it, _| Some(it) != least.as_ref());
        }
        let read = reads.entry(target.clone()).or_insert(Read {
            tag: None,
            since_ms: None,
            follows: false,
            asked: now,
        });
        read.asked = now;
        read.follows |= request.known_tag().is_some() || !request.query.wait.is_zero();
        if let Some(tag) = request.known_tag() {
            read.hold(tag);
        }
    }

    pub(super) fn responded(&self, request: &KeyRead, tag: &HeaderValue) {
        if let (None, Ok(tag)) = (request.known_tag(), tag.to_str())
            && let Some(read) = self.reads.lock().get_mut(&request.target)
        {
            read.hold(tag);
        }
    }

    pub(super) fn failed(&self, status: StatusCode, message: &str) {
        *self.last_error.lock() = Some(KeysError {
            time_ms: unix_ms(SystemTime::now()),
            status: status.as_u16(),
            message: cut(message.trim_start_matches("skein: ")).to_owned(),
        });
    }

    fn report(&self, service: &ResourceName, now: Instant) -> KeysHolder {
        let reads = self.reads.lock();
        let best = reads.values().map(|it| it.rank(now)).max();
        let held = reads.iter().filter(|(_, it)| Some(it.rank(now)) == best);
        let held = held.map(|(target, read)| HeldKeys {
            key: target.key.clone(),
            values: target.values.clone(),
            tag: read.tag.clone(),
            since_ms: read.since_ms,
        });
        KeysHolder {
            service: format!("{}/{}", service.namespace, service.name),
            id: self.id.clone(),
            follows: reads.values().any(|it| it.follows),
            held: held.collect(),
            last_error: self.last_error.lock().clone(),
        }
    }
}

impl Read {
    fn hold(&mut self, tag: &str) {
        if self.tag.as_deref() != Some(cut(tag)) {
            self.tag = Some(cut(tag).to_owned());
            self.since_ms = Some(unix_ms(SystemTime::now()));
        }
    }

    /// An instance is judged by its reads of the highest rank, so that one look at a counter does not
    /// leave it behind for ever.
    fn rank(&self, now: Instant) -> u8 {
        u8::from(self.follows) + u8::from(self.follows && now < self.asked + IDLE_MAX)
    }
}

fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX)]
}

impl ReportPart for FollowerReports {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if !request.settings {
            return;
        }
        let (config, now) = (
            Arc::clone(&self.active.borrow().compiled.config),
            Instant::now(),
        );
        let holders = report.keys.insert(Vec::new());
        for (service, listed) in self.followers.0.lock().iter() {
            if config
                .services
                .get(service)
                .is_some_and(|it| it.keys.is_some())
            {
                holders.extend(listed.iter().map(|it| it.follower.report(service, now)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::codegen::http::Request;

    use super::*;

    fn get(path: &str, known: Option<&str>) -> KeyRead {
        let mut request = Request::get(format!("/v1/keys/{path}"));
        if let Some(tag) = known {
            request = request.header("if-none-match", tag);
        }
        KeyRead::parse(&request.body(()).unwrap().into_parts().0).unwrap()
    }

    fn held(follower: &Follower, now: Instant) -> Vec<String> {
        let shop = ResourceName {
            namespace: "default".into(),
            name: "shop".into(),
        };
        let held = follower.report(&shop, now).held.into_iter();
        Vec::from_iter(held.map(|it| format!("{} {}", it.key, it.tag.unwrap_or_default())))
    }

    #[test]
    fn a_change_counts_once_the_client_sends_its_tag() {
        let (follower, now) = (Follower::new("pid 1".into()), Instant::now());
        for (known, sent, expected) in [
            (None, r#""1""#, r#"a/ "1""#),
            (Some(r#""1""#), r#""2""#, r#"a/ "1""#),
            (Some(r#"W/"2""#), r#""2""#, r#"a/ "2""#),
        ] {
            let read = get("a/?wait=1s", known);
            follower.requested(&read, now);
            follower.responded(&read, &HeaderValue::from_static(sent));
            assert_eq!(held(&follower, now), [expected]);
        }
    }

    #[test]
    fn single_reads_and_finished_waits_do_not_hide_what_is_followed() {
        let (follower, start) = (Follower::new("pid 1".into()), Instant::now());
        let later = start + IDLE_MAX;
        follower.requested(&get("a/ready?wait=1s", None), start);
        assert_eq!(held(&follower, later), ["a/ready "]);
        follower.requested(&get("a/?wait=1s", None), later);
        for number in 0..2 * KeysHolder::HELD_MAX {
            follower.requested(&get(&format!("a/{number}"), None), later);
        }
        assert_eq!(held(&follower, later), ["a/ "]);
        assert_eq!(follower.reads.lock().len(), KeysHolder::HELD_MAX);
    }
}
