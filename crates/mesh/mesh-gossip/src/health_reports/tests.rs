//! Tests of how many reports are written and decoded, and of how long they stay fresh.

use mesh_health::Verdict;

use super::*;

const CLUSTERS: usize = 1000;

fn report(verdict: Verdict) -> Report {
    Report {
        verdicts: [(([10, 0, 0, 1], 80).into(), verdict)].into(),
        ..Report::default()
    }
}

/// One node's reports on their way to a peer.
struct Pipeline {
    reports: Reports,
    outbox: Outbox,
    state: NodeState,
    inbox: Inbox,
    start: Instant,
}

impl Pipeline {
    fn new() -> Self {
        let mut state = NodeState::for_test();
        state.set(LEASE_KEY, "0");
        let keys = (0..CLUSTERS).map(|number| format!("default/c{number}").into());
        Self {
            reports: keys.map(|key| (key, report(Verdict::Healthy))).collect(),
            outbox: Outbox::default(),
            state,
            inbox: Inbox::default(),
            start: Instant::now(),
        }
    }

    /// Publishes at this second. Returns how many reports were written, and how many decoded.
    fn publish(&mut self, second: u64) -> (usize, usize) {
        let published = Published::new(self.reports.clone(), Duration::from_secs(second));
        let writes = self.outbox.update(published);
        crate::engine::apply(&writes, &mut self.state);
        (writes.reports.len(), self.read(second))
    }

    fn read(&mut self, second: u64) -> usize {
        let now = self.at(second);
        let decoded = self.inbox.read(NodeId(2), &self.state, now);
        decoded.try_into().unwrap()
    }

    fn at(&self, second: u64) -> Instant {
        self.start + Duration::from_secs(second)
    }

    fn is_fresh(&self, cluster: &str, second: u64) -> bool {
        self.inbox.reports.fresh(cluster, self.at(second)).is_some()
    }
}

#[test]
fn only_changes_are_written_and_decoded_and_the_lease_keeps_the_rest_fresh() {
    let mut path = Pipeline::new();
    assert_eq!(path.publish(0), (CLUSTERS, CLUSTERS));
    for second in 1..=200 {
        assert_eq!(path.publish(second), (0, 0));
        assert!(path.is_fresh("default/c1", second));
    }
    path.reports
        .insert("default/c1".into(), report(Verdict::Unhealthy));
    path.reports.remove("default/c2");
    assert_eq!(path.publish(200), (2, 1));
    let received = path.inbox.reports();
    assert_eq!(
        received.clusters["default/c1"].report,
        report(Verdict::Unhealthy)
    );
    assert_eq!(received.clusters.len(), CLUSTERS - 1);
}

#[test]
fn a_node_without_reports_writes_nothing() {
    let idle = Published::new(Reports::default(), Duration::from_secs(100));
    assert_eq!(Outbox::default().update(idle), Writes::default());
}

#[test]
fn lapsed_reports_without_a_lease_expire_one_by_one() {
    let mut path = Pipeline::new();
    path.state = NodeState::for_test();
    path.state.set(LAPSED_KEY, "1");
    path.state.set("health/default/api", "1 1 15 +10.0.0.1:80");
    path.state.set("health/default/web", "1 1 15 +10.0.0.1:80");
    assert_eq!(path.read(0), 2);
    path.state.set("health/default/web", "1 2 15 +10.0.0.1:80");
    assert_eq!(path.read(10), 1);
    assert!(path.is_fresh("default/api", 15) && !path.is_fresh("default/api", 16));
    assert!(path.is_fresh("default/web", 25));
    path.state.set("health/default/web", "damaged");
    path.read(11);
    assert!(!path.is_fresh("default/web", 11));
}

#[test]
fn a_full_resend_drops_reports_that_no_longer_exist() {
    let mut path = Pipeline::new();
    path.publish(0);
    let mut reset = NodeState::for_test();
    reset.set("health/default/c1", "1 0 60 +10.0.0.1:80");
    let mut fields = serde_json::to_value(&reset).unwrap();
    fields["last_gc_version"] = 5000.into();
    path.state = serde_json::from_value(fields).unwrap();
    assert_eq!(path.read(1), 1);
    path.state.set("health/default/c3", "1 0 60 +10.0.0.1:80");
    assert_eq!(path.read(2), 1);
    assert_eq!(path.inbox.reports.clusters.len(), 2);
}

#[test]
fn nothing_is_renewed_and_reports_stay_fresh_until_they_lapse() {
    let mut path = Pipeline::new();
    path.publish(0);
    let version = path.state.max_version();
    path.publish(200);
    assert_eq!(path.state.max_version(), version);
    assert!(path.is_fresh("default/c1", 200));
    for (lapsed, is_fresh) in [("1", false), ("", true)] {
        path.state.set(LAPSED_KEY, lapsed);
        path.read(200);
        assert_eq!(path.is_fresh("default/c1", 200), is_fresh);
    }
}
