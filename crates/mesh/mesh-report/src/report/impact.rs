//! What a proposed config would do to the traffic that one node has sampled.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::counters::FlowKey;
use super::demand::Demand;
use crate::digest::digest;

/// How long traffic stays in a node's sample.
pub const SAMPLE_WINDOW: Duration = Duration::from_secs(15 * 60);
/// The length of the readable part of a row's id.
const ID_NAME_CHARS_MAX: usize = 48;

/// The result of replaying a node's sample through its config and a proposed one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeImpact {
    /// Whether the node keeps a sample. If not, nothing was judged.
    pub is_sampling: bool,
    /// The time that the sample covers, up to [`SAMPLE_WINDOW`].
    pub span_secs: u64,
    /// The estimated requests and connections in that time, including those that failed. A service
    /// call counts on the caller's node only.
    pub total: u64,
    /// The part of `total` that failed. Skein 0.6 reports none.
    pub failed: u64,
    /// The flows whose successes were replayed, up to a limit. Skein 0.3 reports none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub flows: Vec<FlowKey>,
    /// The traffic that would be handled differently: by effect, and then the largest first.
    pub rows: Vec<ImpactRow>,
    /// The rows that were cut off at the end of the list.
    pub omitted_rows: u64,
    /// The instances that would get other settings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<InstanceImpact>,
    /// This node's use of the mesh-wide rate limits that get tighter.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<SharedBucket>,
}

impl NodeImpact {
    /// Adds the rows of an exceeded limit, in place of those that left their traffic unjudged.
    pub fn add_limited(&mut self, rows: Vec<ImpactRow>) {
        for row in rows {
            let mut rest = row.count;
            self.rows.retain_mut(|it| {
                if it.effect != Effect::Unknown || it.traffic != row.traffic {
                    return true;
                }
                (it.count, rest) = (it.count.saturating_sub(rest), rest.saturating_sub(it.count));
                it.count > 0
            });
            self.rows.push(row);
        }
        self.rows
            .sort_by_key(|row| (row.effect, Reverse(row.count)));
    }
}

/// One node's use of one bucket of a mesh-wide rate limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedBucket {
    /// A hash that is the same on all nodes.
    pub id: u64,
    /// The limit, and this node's requests.
    pub demand: Demand,
    /// What fails here if the nodes exceed the limit together.
    pub rows: Vec<ImpactRow>,
}

/// Instances of one Service that would take new settings in one way.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct InstanceImpact {
    /// `name` or `namespace/name`.
    pub service: String,
    /// The Service's namespace.
    pub namespace: String,
    /// What they would do, such as `restart`.
    pub action: String,
    /// Their number.
    pub count: u64,
    /// Their nodes. Empty in a node's own report.
    pub nodes: Vec<String>,
}

/// Traffic that succeeds today, and that the change affects in one way.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ImpactRow {
    /// Whether the traffic would still succeed.
    pub effect: Effect,
    /// The kind of outcome under the new config.
    pub outcome: Outcome,
    /// It fails, and not by a rule that exists to reject or redirect, such as a login or a
    /// maintenance page. Skein 0.6 never sets this.
    pub is_unserved: bool,
    /// Such as `port 8080`, `GET shop.example.com/cart` or `web → payments`. It has clients' text.
    pub traffic: String,
    /// The new outcome, such as `no listener`, `404` or `denied by Authorization/payments`.
    pub after: String,
    /// What serves the traffic today, such as `Cluster/cart`. Empty if that would add nothing.
    pub before: String,
    /// The namespaces whose traffic this is today: that of its virtual host or listener, or those
    /// of the caller and the service.
    pub namespaces: Vec<String>,
    /// The estimated requests or connections, of [`NodeImpact::total`].
    pub count: u64,
    /// Where the node counts them.
    pub moves: Vec<Move>,
}

impl ImpactRow {
    /// Its name for `--accept`, which needs no quoting in a shell.
    ///
    /// It must survive a changing sample, so it depends only on what a node groups requests by
    /// (method, host, route and first segment), and on the kind of failure.
    pub fn id(&self) -> String {
        let is_request = self.traffic.contains('/') && !self.traffic.contains(" → ");
        let traffic = match self.traffic.match_indices('/').nth(1) {
            Some((end, _)) if is_request => &self.traffic[..end],
            _ => self.traffic.as_str(),
        };
        let flows = self.moves.iter().map(|it| &it.from);
        let flows = flows.filter(|_| is_request || traffic == "other traffic");
        let routes: BTreeSet<_> = flows
            .map(|it| [it.host.as_deref(), it.route.as_deref()])
            .collect();
        // The rest of the text may quote sampled paths and rates.
        let failure = self.after.split([' ', ':']).next().unwrap_or_default();
        let routes = routes.into_iter().flatten().flatten();
        let parts = Vec::from_iter([traffic, failure].into_iter().chain(routes));
        let words = traffic.split(|it: char| !it.is_ascii_alphanumeric() && it != '.');
        let words = words
            .filter(|it| !it.is_empty())
            .flat_map(|it| it.chars().chain(['-']));
        let name: String = words.take(ID_NAME_CHARS_MAX).collect();
        format!("{}{:08x}", name.to_ascii_lowercase(), digest(&parts))
    }

    /// Whether it is a redirect or a 4xx that is no failure, so that a roll-out must expect it.
    pub fn is_intended(&self) -> bool {
        self.effect != Effect::Fails
            && matches!(self.outcome, Outcome::Redirect | Outcome::ClientError)
    }
}

/// Whether traffic would still succeed, from worst to best.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// It would fail, or be redirected instead of served.
    Fails,
    /// A replay cannot tell.
    #[default]
    Unknown,
    /// It would be served in another way.
    Changes,
}

/// How the proxy would handle a request or connection.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It reaches no listener of its protocol, so it vanishes from the counters.
    Lost,
    /// Its PROXY header or TLS handshake fails.
    Handshake,
    /// A 4xx, or a connection that is denied or has no route.
    ClientError,
    /// A 5xx, or a connection that reaches no endpoint.
    Error,
    /// A 3xx.
    Redirect,
    /// It is forwarded, or gets a direct 2xx.
    Served,
    /// A replay cannot tell.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Part of a row's traffic, by the counters that it is in.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Move {
    /// The flow that counts it today.
    pub from: FlowKey,
    /// The flow that would count it, if any.
    pub to: Option<FlowKey>,
    /// The caller and the service of a service call, written as in [`super::CallTraffic`].
    pub call: Option<(String, String)>,
    /// The estimated requests or connections.
    pub count: u64,
    /// All sampled successes of `from`, whether or not the change affects them.
    pub of: u64,
}
