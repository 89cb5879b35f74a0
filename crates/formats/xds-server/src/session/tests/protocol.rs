//! The rules of the xDS protocol, one exchange at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use xds_resources::Resource;
use xds_resources::ResourceType::{self, Cluster, Endpoints, Listener, Route, Secret};

use super::config::{resources, symbol};
use crate::message::Protocol::{self, Delta, StateOfTheWorld};
use crate::message::{Names, Request, Resume, SessionError};
use crate::session::subscription::{ACK_TIMEOUT, IN_FLIGHT_MAX, REMOVAL_DELAY};
use crate::session::{SUBSCRIBE_TIMEOUT, Session};
use crate::snapshot::Snapshot;

const ON_A: &str = "L:web>R:main R:main>C:a C:a";
const ON_B: &str = "L:web>R:main R:main>C:b C:b";

/// A client that does only what the test says. Each method returns the responses that follow, as
/// in `C:a,b E:b,-a`.
struct Client {
    protocol: Protocol,
    now: Instant,
    snapshot: Arc<Snapshot>,
    session: Session,
    names: [Vec<String>; 5],
    nonces: [Option<u64>; 5],
}

impl Client {
    fn new(protocol: Protocol, config: &str) -> Self {
        Self::of(protocol, Snapshot::new(resources(config), 1))
    }

    fn of(protocol: Protocol, snapshot: Snapshot) -> Self {
        let (now, snapshot) = (Instant::now(), Arc::new(snapshot));
        Self {
            protocol,
            now,
            session: Session::new(protocol, snapshot.clone(), now),
            snapshot,
            names: Default::default(),
            nonces: Default::default(),
        }
    }

    /// An Envoy that has accepted [`ON_A`].
    fn envoy(protocol: Protocol) -> Self {
        let mut client = Self::new(protocol, ON_A);
        for (kind, names) in [
            (Cluster, ""),
            (Endpoints, "a"),
            (Listener, ""),
            (Route, "main"),
        ] {
            assert_ne!(client.subscribe(kind, names), "");
            assert_eq!(client.ack(kind), "");
        }
        assert!(client.session.progress().is_synced);
        client
    }

    fn request(&mut self, kind: ResourceType, names: &str) -> Request {
        let names: Vec<_> = names.split_whitespace().map(String::from).collect();
        let old = std::mem::replace(&mut self.names[kind as usize], names.clone());
        let without = |all: &[String], others: &[String]| {
            let remaining = all.iter().filter(|name| !others.contains(name));
            remaining.cloned().collect()
        };
        Request {
            kind,
            names: match self.protocol {
                StateOfTheWorld => Names::All(names),
                Delta => Names::Changes {
                    subscribe: without(&names, &old),
                    unsubscribe: without(&old, &names),
                },
            },
            nonce: None,
            error: None,
            resume: None,
        }
    }

    fn send(&mut self, request: Request) -> String {
        self.session.receive(request, self.now).unwrap();
        self.wait(Duration::ZERO)
    }

    fn subscribe(&mut self, kind: ResourceType, names: &str) -> String {
        let request = self.request(kind, names);
        self.send(request)
    }

    fn resume(&mut self, kind: ResourceType, names: &str, resume: Resume) -> String {
        let (request, resume) = (self.request(kind, names), Some(resume));
        self.send(Request { resume, ..request })
    }

    fn reply(&mut self, kind: ResourceType, error: Option<&str>) -> String {
        let mut request = self.request(kind, &self.names[kind as usize].join(" "));
        request.nonce = self.nonces[kind as usize];
        request.error = error.map(String::from);
        self.send(request)
    }

    fn ack(&mut self, kind: ResourceType) -> String {
        self.reply(kind, None)
    }

    fn apply(&mut self, config: &str) -> String {
        let next = Snapshot::new(resources(config), self.snapshot.revision() + 1);
        self.snapshot = Arc::new(next.after(&self.snapshot));
        self.session.update(self.snapshot.clone());
        self.wait(Duration::ZERO)
    }

    fn wait(&mut self, duration: Duration) -> String {
        self.now += duration;
        let mut responses = Vec::new();
        while let Some(response) = self.session.poll(self.now).unwrap() {
            self.nonces[response.kind as usize] = Some(response.nonce);
            let sent = response.resources.iter().map(|it| it.name.to_string());
            let removed = response.removed.iter().map(|name| format!("-{name}"));
            let names: Vec<_> = sent.chain(removed).collect();
            responses.push(format!("{}:{}", symbol(response.kind), names.join(",")));
        }
        responses.join(" ")
    }
}

#[test]
fn a_route_moves_to_a_new_cluster_before_the_old_one_is_removed() {
    for (protocol, added, removed) in [(StateOfTheWorld, "C:a,b", "C:b"), (Delta, "C:b", "C:-a")] {
        let mut client = Client::envoy(protocol);
        assert_eq!(client.apply(ON_B), added);
        assert_eq!(client.subscribe(Endpoints, "a b"), "E:b");
        assert_eq!(client.ack(Cluster), "");
        assert_eq!(client.ack(Endpoints), "R:main");
        assert_eq!(client.session.progress().revision, Some(1));
        assert_eq!(client.ack(Route), "");
        assert_eq!(client.session.progress().revision, Some(2));
        assert_eq!(client.wait(REMOVAL_DELAY), removed);
    }
}

#[test]
fn a_changed_cluster_is_followed_by_its_unchanged_endpoints() {
    for protocol in [StateOfTheWorld, Delta] {
        let mut client = Client::envoy(protocol);
        assert_eq!(client.apply("L:web>R:main R:main>C:a C:a=2"), "C:a E:a");
    }
}

#[test]
fn a_slow_client_gets_only_the_latest_endpoints() {
    let mut client = Client::envoy(StateOfTheWorld);
    assert_eq!(client.apply(&format!("{ON_A} E:a=2")), "E:a");
    assert_eq!(client.apply(&format!("{ON_A} E:a=3")), "");
    assert_eq!(client.apply(&format!("{ON_A} E:a=4")), "");
    assert_eq!(client.ack(Endpoints), "E:a");
    assert_eq!(client.ack(Endpoints), "");
    assert!(client.session.progress().is_synced);
}

#[test]
fn endpoints_do_not_wait_for_a_config_change() {
    let mut client = Client::envoy(Delta);
    assert_eq!(client.apply("L:web=2>R:main R:main>C:a C:a"), "L:web");
    assert_eq!(client.apply("L:web=3>R:main R:main>C:a C:a E:a=2"), "E:a");
}

#[test]
fn frequent_cluster_changes_do_not_starve_the_routes() {
    let mut client = Client::envoy(Delta);
    assert_eq!(client.apply("L:web>R:main R:main=2>C:a C:a=2"), "C:a E:a");
    assert_eq!(client.apply("L:web>R:main R:main=2>C:a C:a=3"), "");
    assert_eq!(client.ack(Endpoints), "");
    assert_eq!(client.ack(Cluster), "R:main");
    assert_eq!(client.ack(Route), "C:a E:a");
}

#[test]
fn a_rejected_route_keeps_its_cluster_until_it_is_fixed() {
    let mut client = Client::envoy(Delta);
    assert_eq!(client.apply("L:web>R:main R:main=!"), "R:main");
    assert_eq!(client.reply(Route, Some("bad regex")), "");
    assert_eq!(client.wait(10 * ACK_TIMEOUT), "");
    // The same error at a later revision is not that revision's fault.
    assert_eq!(client.apply("L:web>R:main R:main=!2"), "R:main");
    assert_eq!(client.reply(Route, Some("bad regex")), "");
    let progress = client.session.progress();
    assert_eq!(
        (progress.revision, progress.nacks[0].revision),
        (Some(1), 2)
    );
    assert_eq!(client.apply("L:web>R:main R:main=fixed"), "R:main");
    assert_eq!(client.ack(Route), "");
    assert_eq!(client.session.progress().nacks, []);
    assert_eq!(client.wait(REMOVAL_DELAY), "C:-a");
}

#[test]
fn a_route_to_a_rejected_cluster_is_withheld() {
    let mut client = Client::envoy(Delta);
    assert_eq!(client.apply(ON_B), "C:b");
    assert_eq!(client.reply(Cluster, Some("no such file")), "");
    assert_eq!(client.wait(10 * ACK_TIMEOUT), "");
    assert_eq!(client.apply("L:web>R:main R:main>C:b C:b=fixed"), "C:b");
    assert_eq!(client.subscribe(Endpoints, "a b"), "E:b");
    assert_eq!(client.ack(Endpoints), "");
    assert_eq!(client.ack(Cluster), "R:main");
}

#[test]
fn reverting_a_rejected_cluster_clears_the_nack_at_once() {
    let mut client = Client::envoy(StateOfTheWorld);
    assert_eq!(client.apply(ON_B), "C:a,b");
    assert_eq!(client.reply(Cluster, Some("no such file")), "");
    assert_eq!(client.wait(SUBSCRIBE_TIMEOUT), "");
    assert_eq!(client.apply(ON_A), "C:a");
    assert_eq!(client.ack(Cluster), "");
    assert!(client.session.progress().is_synced);
}

#[test]
fn a_starting_client_gets_its_routes_although_it_rejects_a_cluster() {
    let mut client = Client::new(Delta, ON_A);
    assert_eq!(client.subscribe(Cluster, ""), "C:a");
    assert_eq!(client.reply(Cluster, Some("no such file")), "");
    assert_eq!(client.wait(SUBSCRIBE_TIMEOUT), "");
    assert_eq!(client.subscribe(Listener, ""), "L:web");
    assert_eq!(client.subscribe(Route, "main"), "");
    assert_eq!(client.ack(Listener), "R:main");
}

#[test]
fn waits_are_bounded() {
    let mut client = Client::envoy(Delta);
    assert_eq!(client.apply(ON_B), "C:b");
    assert_eq!(client.wait(ACK_TIMEOUT), "R:main");

    let mut client = Client::envoy(Delta);
    assert_eq!(client.apply(ON_B), "C:b");
    assert_eq!(client.ack(Cluster), "");
    assert_eq!(client.wait(SUBSCRIBE_TIMEOUT), "R:main");
}

#[test]
fn a_client_that_never_replies_is_disconnected() {
    let mut client = Client::envoy(Delta);
    for count in 0..IN_FLIGHT_MAX {
        client.wait(ACK_TIMEOUT);
        assert_eq!(client.apply(&format!("{ON_A} E:a={count}")), "E:a");
    }
    assert_eq!(client.apply(ON_A), "");
    let error = client.session.poll(client.now + ACK_TIMEOUT).unwrap_err();
    assert_eq!(error, SessionError::Unacknowledged(Endpoints));
}

#[test]
fn subscriptions_are_limited() {
    let mut client = Client::new(Delta, "");
    let request = client.request(Secret, &"x".repeat(17 << 20));
    let error = client.session.receive(request, client.now).unwrap_err();
    assert_eq!(error, SessionError::TooManyNames(Secret));
}

#[test]
fn an_empty_list_is_a_wildcard_only_until_the_client_names_a_resource() {
    let mut client = Client::new(StateOfTheWorld, "C:a C:b");
    assert_eq!(client.subscribe(Listener, ""), "L:");
    assert_eq!(client.subscribe(Cluster, ""), "C:a,b");
    assert_eq!(client.subscribe(Cluster, "b"), "C:b");
    assert_eq!(client.subscribe(Cluster, ""), "");
    assert_eq!(client.subscribe(Cluster, "*"), "C:a,b");
}

#[test]
fn secrets_have_no_wildcard() {
    for (protocol, names) in [(StateOfTheWorld, ""), (StateOfTheWorld, "*"), (Delta, "*")] {
        assert_eq!(Client::new(protocol, "S:key").subscribe(Secret, names), "");
    }
}

#[test]
fn a_missing_resource_is_sent_when_it_appears() {
    for (protocol, missing) in [(StateOfTheWorld, ""), (Delta, "R:-main")] {
        let mut client = Client::new(protocol, "");
        assert_eq!(client.subscribe(Route, "main"), missing);
        assert_eq!(client.ack(Route), "");
        assert_eq!(client.apply("R:main"), "R:main");
    }
}

#[test]
fn a_resource_is_sent_again_to_a_client_that_subscribes_again() {
    for protocol in [StateOfTheWorld, Delta] {
        let mut client = Client::envoy(protocol);
        assert_eq!(client.subscribe(Route, ""), "");
        assert_eq!(client.subscribe(Route, "main"), "R:main");
    }
}

#[test]
fn a_reply_with_an_old_nonce_acknowledges_nothing() {
    let mut client = Client::envoy(StateOfTheWorld);
    let old = client.nonces;
    assert_eq!(client.apply("L:web=2>R:main R:main=2>C:a C:a"), "L:web");
    let current = std::mem::replace(&mut client.nonces, old);
    assert_eq!(client.reply(Listener, Some("late")), "");
    assert_eq!(client.session.progress().nacks, []);
    client.nonces = current;
    assert_eq!(client.ack(Listener), "R:main");
}

#[test]
fn a_grpc_client_follows_references_and_keeps_its_old_cluster_meanwhile() {
    let listener = resources(ON_A).get(Listener, "web").unwrap().clone();
    let fallback = Arc::new(move |name: &str| (name == "web").then(|| (*listener).clone()));
    let snapshot = Snapshot::new(resources("R:main>C:a C:a"), 1).with_listener_fallback(fallback);
    let mut client = Client::of(StateOfTheWorld, snapshot);
    for (kind, name) in [
        (Listener, "web"),
        (Route, "main"),
        (Cluster, "a"),
        (Endpoints, "a"),
    ] {
        assert_eq!(
            client.subscribe(kind, name),
            format!("{}:{name}", symbol(kind))
        );
        assert_eq!(client.ack(kind), "");
    }
    assert_eq!(client.apply(ON_B), "R:main");
    assert_eq!(client.ack(Route), "");
    assert_eq!(client.subscribe(Cluster, "a b"), "C:a,b");
}

#[test]
fn a_delta_client_that_reconnects_gets_only_what_it_lacks() {
    let mut client = Client::new(Delta, "C:a C:b");
    let current = client.snapshot.get(Cluster, "a").unwrap().version;
    let versions = [("a", Some(current)), ("b", Some(7)), ("gone", None)];
    let resume = Resume {
        revision: 1,
        hash: None,
        versions: versions.map(|(name, hash)| (name.into(), hash)).into(),
    };
    assert_eq!(client.resume(Cluster, "", resume), "C:b");
    assert_eq!(client.ack(Cluster), "");
    assert_eq!(client.wait(SUBSCRIBE_TIMEOUT), "");
    assert_eq!(client.wait(REMOVAL_DELAY), "C:-gone");
}

#[test]
fn a_client_that_fails_over_keeps_a_cluster_that_was_removed_meanwhile() {
    let snapshot = Snapshot::new(resources(ON_B), 2).after(&Snapshot::new(resources(ON_A), 1));
    let mut client = Client::of(StateOfTheWorld, snapshot);
    assert_eq!(client.resume(Cluster, "", Resume::default()), "");
    assert_eq!(
        client.resume(Endpoints, "a", Resume::default()),
        "C:a,b E:a"
    );
}

#[test]
fn a_client_is_not_moved_back_to_an_older_revision() {
    let mut client = Client::new(StateOfTheWorld, "L:one");
    let resume = Resume {
        revision: 3,
        hash: None,
        versions: Vec::new(),
    };
    assert_eq!(client.resume(Listener, "", resume), "");
    assert_eq!(client.apply("L:two"), "");
    assert_eq!(client.wait(ACK_TIMEOUT), "");
    assert_eq!(client.apply("L:three"), "L:three");
}

#[test]
fn a_client_that_reconnects_keeps_the_cluster_of_an_old_url() {
    let reconnect = |hash| {
        let mut client = Client::of(StateOfTheWorld, Snapshot::new(resources(ON_A), 2));
        let resume = Resume {
            revision: 1,
            hash: Some(hash),
            versions: Vec::new(),
        };
        assert_eq!(client.resume(Cluster, "", resume), "");
        client
    };
    let mut current = reconnect(resources(ON_A).version(Cluster));
    assert_eq!(current.session.take_revision_to_restore(), None);

    let mut earlier = resources("C:a C:unused");
    earlier.insert(Resource::new(Cluster, "url", "url".into(), []));
    let mut client = reconnect(earlier.version(Cluster));
    assert_eq!(client.session.take_revision_to_restore(), Some(1));
    client.session.restore_clusters(&earlier, client.now);
    assert_eq!(client.subscribe(Endpoints, "a"), "C:a,url E:a");
    assert_eq!(client.subscribe(Listener, ""), "");
    assert_eq!(client.subscribe(Route, "main"), "");
    assert_eq!(client.ack(Endpoints), "");
    assert_eq!(client.ack(Cluster), "L:web");
    assert_eq!(client.ack(Listener), "R:main");
    assert_eq!(client.ack(Route), "");
    assert_eq!(client.wait(REMOVAL_DELAY), "C:a");
}

#[test]
fn routes_leave_a_cluster_that_cannot_be_repeated_before_it_is_deleted() {
    let mut client = Client::new(StateOfTheWorld, ON_B);
    assert_eq!(client.resume(Cluster, "", Resume::default()), "");
    assert_eq!(client.subscribe(Endpoints, "a b"), "E:b");
    assert_eq!(client.ack(Endpoints), "");
    assert_eq!(client.subscribe(Listener, ""), "L:web");
    assert_eq!(client.subscribe(Route, "main"), "");
    assert_eq!(client.ack(Listener), "R:main");
    assert_eq!(client.ack(Route), "C:b E:b");
}
