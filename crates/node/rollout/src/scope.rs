//! The traffic that a change can affect, and the damage that its author has accepted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::observation::Node;
use crate::policy::{Selector, fraction};
use crate::series::{Flow, Series};
use crate::traffic::Counts;

/// An accepted share comes from a sample, so this multiple of it is tolerated, plus the slack.
const SHARE_FACTOR: f64 = 2.0;
const SHARE_SLACK: f64 = 0.1;

static EVERYTHING: [Affected; 1] = [Affected {
    series: Series::All,
    nodes: Vec::new(),
    is_indirect: false,
}];

/// Traffic that a change can affect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Affected {
    /// The traffic.
    pub series: Series,
    /// The nodes in any of these sets are affected; all nodes if there is none.
    pub nodes: Vec<NodeSet>,
    /// Whether it is unchanged itself, like the catch-all behind a new route. It is then watched,
    /// but its successes prove nothing.
    pub is_indirect: bool,
}

impl Affected {
    /// Whether the node is affected.
    pub fn is_on(&self, node: &Node) -> bool {
        self.nodes.is_empty() || self.nodes.iter().any(|it| it.contains(node))
    }
}

/// The nodes that several selectors have in common.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeSet {
    /// A node must match each of these.
    pub all: Vec<Selector>,
    /// It must not match this.
    pub except: Option<Selector>,
}

impl NodeSet {
    /// Whether the node is in the set.
    pub fn contains(&self, node: &Node) -> bool {
        let selects = |it: &Selector| it.selects(node);
        self.all.iter().all(selects) && !self.except.as_ref().is_some_and(selects)
    }
}

/// Traffic that succeeds today, and that the change is meant to stop.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Accepted {
    /// The narrowest series that serves it today.
    pub was: Series,
    /// The route that takes it afterwards, if that is another one.
    pub now: Option<Series>,
    /// A status of the class that it gets; `None` if it finds no listener or fails its handshake.
    pub status: Option<u16>,
    /// Its share of `was`, in millionths.
    pub share: u32,
}

impl Accepted {
    /// The share of a flow that may get the accepted outcome.
    fn share_of(&self, flow: &Flow) -> f64 {
        let is_destination = match (&self.was, &self.now) {
            (_, Some(now)) => now.covers(flow),
            (Series::Call { service, .. }, None) => flow.called_service() == Some(service),
            // A connection without its PROXY header ends at the listener.
            (Series::Handshakes(name) | Series::Listener(name), None) => {
                flow.is_unrouted()
                    && matches!(&flow.entry, Some(Series::Listener(it)) if it == name)
            }
            (_, None) => flow.is_unrouted(),
        };
        match is_destination {
            true => 1.0,
            false if self.was.covers(flow) => fraction(self.share) * SHARE_FACTOR + SHARE_SLACK,
            false => 0.0,
        }
    }
}

/// The parts of a change that can explain a loss of traffic after its last stage.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Suspects {
    /// Whether it gives a route or listener other targets.
    pub edits_targets: bool,
    /// The clusters that keep none of their endpoints.
    pub replaced: Vec<Series>,
    /// Whether another part may be a protection or a rotation. It then has no other suspects.
    pub may_protect: bool,
}

/// What a stage judges.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scope<'a> {
    affected: &'a [Affected],
    accepted: &'a [Accepted],
    settings: &'a BTreeMap<String, Vec<NodeSet>>,
    keeps_routing: bool,
}

impl<'a> Scope<'a> {
    pub(crate) fn new(
        affected: Option<&'a [Affected]>,
        accepted: &'a [Accepted],
        settings: &'a BTreeMap<String, Vec<NodeSet>>,
        keeps_routing: bool,
    ) -> Self {
        let affected = affected.unwrap_or(&EVERYTHING);
        Self {
            affected,
            accepted,
            settings,
            keeps_routing,
        }
    }

    /// Whether the service's Settings change on the node.
    pub(crate) fn changes_settings(self, service: &str, node: &Node) -> bool {
        let nodes = self.settings.get(service);
        nodes.is_some_and(|sets| sets.iter().any(|it| it.contains(node)))
    }

    /// Whether the flow is either hop of a call to a service whose Settings change.
    fn meets_settings(self, flow: &Flow) -> bool {
        let service = flow.served_service().or_else(|| flow.called_service());
        service.is_some_and(|it| self.settings.contains_key(it))
    }

    /// What has changed itself.
    pub(crate) fn changed(self) -> impl Iterator<Item = &'a Affected> {
        self.affected.iter().filter(|it| !it.is_indirect)
    }

    /// Whether the resource itself may have changed.
    pub(crate) fn changes(self, series: &Series) -> bool {
        self.changed()
            .any(|it| it.series == *series || it.series == Series::All)
    }

    /// Whether the flow's successes show that the change works.
    pub(crate) fn is_proven_by(self, flow: &Flow) -> bool {
        self.changed().any(|it| it.series.covers(flow)) || self.meets_settings(flow)
    }

    /// Whether the flow passes an affected resource.
    pub(crate) fn covers(self, flow: &Flow) -> bool {
        self.affected.iter().any(|it| it.series.covers(flow))
    }

    /// Whether the flow's failures may be the change's.
    pub(crate) fn watches(self, flow: &Flow) -> bool {
        self.covers(flow) || self.meets_settings(flow) || (flow.is_unrouted() && self.can_reroute())
    }

    /// Whether requests may match another route than before, or none.
    pub(crate) fn can_divert(self) -> bool {
        self.can_reroute() && !self.keeps_routing
    }

    /// Whether requests may take another route or target than before.
    pub(crate) fn can_reroute(self) -> bool {
        self.changed()
            .any(|it| !matches!(it.series, Series::Cluster(_) | Series::Handshakes(_)))
    }

    /// Whether some of the flow is meant to stop.
    pub(crate) fn gives_up(self, flow: &Flow) -> bool {
        self.accepted.iter().any(|it| it.was.covers(flow))
    }

    /// Whether the clients of an entry are meant to be turned away.
    pub(crate) fn closes(self, entry: &Series) -> bool {
        self.accepted.iter().any(|it| match (&it.was, entry) {
            (Series::Handshakes(was), Series::Listener(name))
            | (Series::Call { service: was, .. }, Series::Service(name)) => was == name,
            (Series::All, _) => it.status.is_none(),
            (was, _) => was == entry,
        })
    }

    /// The bad outcomes among a flow's `counts` that are intended.
    pub(crate) fn intended(self, flow: &Flow, counts: &Counts) -> Counts {
        // A caller without HTTP cannot be sent a status, so a denial looks like any failure.
        let has_status = counts.latency.count() > 0 || flow.called_service().is_none();
        let limit = |class: u16| {
            let is_in_class = |status: u16| !has_status || status / 100 == class;
            let accepted = self
                .accepted
                .iter()
                .filter(|it| it.status.is_none_or(is_in_class));
            let share: f64 = accepted.map(|it| it.share_of(flow)).sum();
            (share * counts.requests as f64).ceil() as u64
        };
        Counts {
            requests: counts.requests,
            redirects: counts.redirects.min(limit(3)),
            client_errors: counts
                .client_errors
                .saturating_sub(counts.abandoned)
                .min(limit(4)),
            errors: counts.errors.min(limit(5)),
            ..Counts::default()
        }
    }
}
