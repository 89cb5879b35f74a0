//! Maintains `started_at` of the faults that have `for`.
//!
//! The start time is part of the stored resource, so every node derives the same expiry from it,
//! whenever it loads the config. Users' files lack it, so each write carries it over from the
//! stored version.

use std::collections::VecDeque;
use std::time::SystemTime;

use crate::kind::Spec;
use crate::kind::filter::FilterSpec;
use crate::kind::filter::fault::FaultSpec;
use crate::kind::resource::Resource;
use crate::matching::spec::MatchSpec;
use crate::pipeline::parse::parse_value;

impl Resource {
    /// Gives each fault the start time of an equal fault in `stored`, the value that this resource
    /// replaces. A fault whose settings have changed loses its start time.
    pub fn with_fault_starts_of(mut self, stored: Option<&[u8]>) -> Self {
        let key = self.key();
        let mut faults = timed_faults(&mut self.spec);
        let stored = stored.filter(|_| !faults.is_empty());
        let Some(mut previous) = stored.and_then(|value| parse_value(&key, value).ok()) else {
            return self;
        };
        let mut previous = VecDeque::from(timed_faults(&mut previous.spec));
        // Equal faults may be on several routes, so pair those on the same route first. A route is
        // recognized by its conditions, because its position changes when another is inserted.
        faults.retain_mut(|fault| !fault.inherit(&mut previous, |own, other| own == other));
        faults.retain_mut(|fault| !fault.inherit(&mut previous, |_, _| true));
        // An edited export still has the start time of the fault that it replaces. If no fault is
        // replaced, the start time is kept, so that restoring an export does not revive its faults.
        if !previous.is_empty() {
            for fault in faults {
                fault.spec.started_at = None;
            }
        }
        self
    }

    /// Starts the faults that have no start time yet.
    pub fn with_faults_started(mut self, now: SystemTime) -> Self {
        for fault in timed_faults(&mut self.spec) {
            fault.spec.started_at.get_or_insert_with(|| now.into());
        }
        self
    }
}

/// A fault that has `for`.
struct TimedFault<'a> {
    /// The conditions of its route; `None` if it is not on a route.
    route: Option<&'a MatchSpec>,
    spec: &'a mut FaultSpec,
}

impl TimedFault<'_> {
    /// Removes the first equal fault on an acceptable route from `previous`, and takes its start
    /// time. Returns whether there was one.
    fn inherit(
        &mut self,
        previous: &mut VecDeque<TimedFault<'_>>,
        accepts_route: fn(Option<&MatchSpec>, Option<&MatchSpec>) -> bool,
    ) -> bool {
        let index = previous.iter().position(|other| {
            accepts_route(self.route, other.route) && self.spec.has_settings_of(other.spec)
        });
        let Some(equal) = index.and_then(|index| previous.remove(index)) else {
            return false;
        };
        self.spec.started_at = equal.spec.started_at;
        true
    }
}

fn timed_faults(spec: &mut Spec) -> Vec<TimedFault<'_>> {
    match spec {
        Spec::Listener(listener) => timed_faults_in(&mut listener.filters, None).collect(),
        Spec::VirtualHost(host) => {
            let routes = host.routes.iter_mut();
            let on_routes =
                routes.flat_map(|route| timed_faults_in(&mut route.filters, Some(&route.matches)));
            timed_faults_in(&mut host.filters, None)
                .chain(on_routes)
                .collect()
        }
        _ => Vec::new(),
    }
}

fn timed_faults_in<'a>(
    filters: &'a mut [FilterSpec],
    route: Option<&'a MatchSpec>,
) -> impl Iterator<Item = TimedFault<'a>> {
    let faults = filters.iter_mut().filter_map(|it| it.fault.as_deref_mut());
    faults
        .filter(|spec| spec.lifetime.is_some())
        .map(move |spec| TimedFault { route, spec })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::pipeline::parse::parse_documents;

    fn parse(yaml: &str) -> Resource {
        parse_documents("in", yaml).unwrap().remove(0)
    }

    /// A virtual host with a route for each path, which aborts with the given status.
    fn host(routes: &[(&str, u16)]) -> Resource {
        let mut yaml = "kind: VirtualHost\nname: a\ndomains: [a]\nroutes:\n".to_owned();
        for (path, status) in routes {
            yaml += &format!(
                "- {{ match: {{ path: {path} }}, to: a, \
                 filters: [{{ fault: {{ abort: {{ status: {status} }}, for: 10m }} }}] }}\n"
            );
        }
        parse(&(yaml + "- to: a\n"))
    }

    /// What the leader stores at this second.
    fn store(resource: Resource, previous: Option<&Resource>, second: u64) -> Resource {
        let previous = previous.map(Resource::canonical_json);
        resource
            .with_fault_starts_of(previous.as_deref())
            .with_faults_started(SystemTime::UNIX_EPOCH + Duration::from_secs(second))
    }

    fn starts(resource: &Resource) -> Vec<u64> {
        let second = |fault: &TimedFault<'_>| {
            let start = SystemTime::from(fault.spec.started_at.unwrap());
            start
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap()
                .as_secs()
        };
        let mut spec = resource.spec.clone();
        timed_faults(&mut spec).iter().map(second).collect()
    }

    #[test]
    fn only_new_and_changed_faults_start() {
        let first = store(host(&[("/a", 503)]), None, 1);
        for (routes, expected) in [
            (&[("/a", 503)][..], &[1][..]),
            (&[("/a", 500)], &[2]),
            (&[("/renamed", 503)], &[1]),
            (&[("/new", 500), ("/a", 503)], &[2, 1]),
            (&[("/new", 503), ("/a", 503)], &[2, 1]),
        ] {
            assert_eq!(starts(&store(host(routes), Some(&first), 2)), expected);
        }
    }

    #[test]
    fn an_edited_export_starts_once() {
        let first = store(host(&[("/a", 503)]), None, 1);
        let edited = parse(&first.to_yaml().replace("503", "500"));
        let second = store(edited.clone(), Some(&first), 2);
        assert_eq!(starts(&second), [2]);
        assert_eq!(store(edited, Some(&second), 3), second);
    }

    #[test]
    fn a_restored_export_keeps_its_start() {
        let export = parse(&store(host(&[("/a", 503)]), None, 1).to_yaml());
        assert_eq!(starts(&store(export.clone(), None, 2)), [1]);
        assert_eq!(starts(&store(export, Some(&host(&[])), 2)), [1]);
    }

    #[test]
    fn faults_of_listeners_and_hosts_start_only_with_for() {
        let filters = "filters: [{ fault: { delay: { duration: 1s } } }, \
                       { fault: { delay: { duration: 1s }, for: 1m } }]";
        for head in [
            "kind: Listener\nname: a\nbind: ':80'\nprotocol: http",
            "kind: VirtualHost\nname: a\ndomains: [a]\nroutes: [{ to: a }]",
        ] {
            let stored = store(parse(&format!("{head}\n{filters}")), None, 7);
            assert_eq!(starts(&stored), [7]);
            assert_eq!(stored.to_yaml().matches("started_at").count(), 1);
        }
    }

    fn routes() -> impl Strategy<Value = Vec<(&'static str, u16)>> {
        let path = prop::sample::select(&["/a", "/b", "/c"][..]);
        prop::collection::vec((path, 500u16..502), 0..5)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn applying_again_changes_nothing(before in routes(), after in routes()) {
            let first = store(host(&before), None, 1);
            let second = store(host(&after), Some(&first), 2);
            prop_assert_eq!(&store(host(&after), Some(&second), 3), &second);
            prop_assert_eq!(&store(second.clone(), Some(&second), 3), &second);
        }
    }
}
