//! The `RolloutPolicy` kind: how config changes are staged and judged. The proxy does not use it.

use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind};
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::{Metadata, ResourceId};
use crate::validation::{Validator, exactly_one};
use crate::value::name::{DEFAULT_NAMESPACE, Name};
use crate::value::percent::Percent;
use crate::value::selector::NodeSelector;
use crate::value::units::Time;

const STAGES_MAX: usize = 20;
/// Other config changes are refused during a roll-out, so no single wait may be longer than this.
const WAIT_MAX: Time = Time(Duration::from_secs(24 * 3600));
/// The proxy's latency histogram ends here.
const LATENCY_FLOOR_MAX: Time = Time(Duration::from_secs(10));

/// How config changes are staged and judged. There is at most one, named `default` in the namespace
/// `default`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RolloutPolicySpec {
    /// Stages the changes of every writer, including etcd clients, as if they had passed
    /// `--rollout`. `--all-now` overrides it.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage_by_default: Option<bool>,
    /// The stages before the last one, which is always all nodes. A stage that would add no node,
    /// or every node, is skipped. If the first would have no node, it gets one.
    ///
    /// Default: one node, then one zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stages: Option<Vec<StageSpec>>,
    /// How long each stage is watched after its nodes have applied the change. A stage that is
    /// clearly bad fails sooner.
    ///
    /// Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bake: Option<Time>,
    /// The requests or TCP connections that a stage must serve before it passes. If neither this
    /// nor `on_low_traffic` is set, a stage with less traffic passes if its nodes' own checks
    /// succeed. With `0`, a stage never waits for traffic.
    ///
    /// Default: `20`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_requests: Option<u32>,
    /// How long after its bake time a stage waits for enough evidence.
    ///
    /// Default: `30s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic_timeout: Option<Time>,
    /// What follows `traffic_timeout` if a stage has fewer than `min_requests`. A stage that has
    /// lost its traffic is always reverted.
    ///
    /// Default: `pause`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_low_traffic: Option<LowTrafficAction>,
    /// How long, beyond its bake times, a team's roll-out may keep other changes waiting. If it is
    /// then paused or unconfirmed, it is reverted.
    ///
    /// Default: `5m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_timeout: Option<Time>,
    /// Pauses a roll-out at the end of its first stage, until `skein config confirm`, if neither
    /// traffic nor a check has exercised one of the changed fields.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_not_judged: Option<bool>,
    /// How long a completed roll-out is monitored. Skein reports a regression. It also reverts a
    /// change of upstreams, if that is the likely cause and no other change has followed. `0s`
    /// disables the watch.
    ///
    /// Default: `10m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<Time>,
    /// How much worse than its baseline an affected resource may be.
    ///
    /// Default: the default of each threshold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub thresholds: Option<ThresholdsSpec>,
}

/// One stage, with exactly one of `count`, `percent`, `zones` and `nodes`. Numbers include the
/// nodes of earlier stages.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StageSpec {
    /// This many nodes, preferring those that the change affects and that have traffic.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
    /// This share of the nodes, rounded up.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<Percent>,
    /// All nodes of this many zones.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<u32>,
    /// The nodes with these names or labels.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<NodeSelector>,
    /// The bake time of this stage.
    ///
    /// Default: the policy's `bake`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bake: Option<Time>,
}

/// What happens to a stage that has too little traffic to be judged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum LowTrafficAction {
    /// Wait for `skein rollout promote`, `resume` or `abort`.
    Pause,
    /// Revert the change.
    Revert,
}

/// How far each rate may rise, in percentage points; `100` disables a check. A stage fails only if
/// the excess is statistically significant.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ThresholdsSpec {
    /// For 5xx responses, gRPC errors, responses that are cut short and failed connections. `100`
    /// also allows lost traffic.
    ///
    /// Default: `2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errors: Option<Percent>,
    /// For each of 4xx responses, redirects, failed TLS handshakes, and connections that get no
    /// reply or time out.
    ///
    /// Default: `10`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_errors: Option<Percent>,
    /// For requests that take more than twice the usual 90th percentile. `100` also allows requests
    /// that hang.
    ///
    /// Default: `20`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_requests: Option<Percent>,
    /// A request that takes no longer than this is never slow. At most `10s`.
    ///
    /// Default: `100ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency_floor: Option<Time>,
    /// For the unhealthy endpoints of a cluster. Removing endpoints does not count.
    ///
    /// Default: `25`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unhealthy_endpoints: Option<Percent>,
}

impl RolloutPolicySpec {
    /// The id of the only `RolloutPolicy` resource.
    pub fn id() -> ResourceId {
        ResourceId {
            kind: Kind::RolloutPolicy,
            name: Name::default().within(&DEFAULT_NAMESPACE.into()),
        }
    }
}

impl ResourceKind for RolloutPolicySpec {
    const KIND: Kind = Kind::RolloutPolicy;
    type Compiled = ();

    fn validate(&self, metadata: &Metadata, at: Validator<'_>) {
        let Self {
            stage_by_default: _,
            stages,
            bake,
            min_requests: _,
            traffic_timeout,
            on_low_traffic: _,
            hold_timeout,
            confirm_not_judged: _,
            watch,
            thresholds,
        } = self;
        at.field("name").reject_if(
            metadata.name != Name::default() || metadata.namespace != Name::default(),
            "there is only one RolloutPolicy; remove its name and namespace",
        );
        at.field("nodes").reject_if(
            metadata.nodes.is_some(),
            "a RolloutPolicy is mesh-wide; move `nodes` into one of its `stages`",
        );
        if let Some(stages) = stages {
            validate_stages(stages, at.field("stages"));
        }
        validate_wait(*bake, at.field("bake"));
        validate_wait(*traffic_timeout, at.field("traffic_timeout"));
        validate_wait(*hold_timeout, at.field("hold_timeout"));
        at.field("watch")
            .in_range(*watch, Time::default()..=WAIT_MAX);
        let floor = thresholds.as_ref().and_then(|it| it.latency_floor);
        at.field("thresholds")
            .field("latency_floor")
            .in_range(floor, Time::default()..=LATENCY_FLOOR_MAX);
    }

    fn references(&self, _: &Arc<str>) -> Vec<Dependency<'_>> {
        Vec::new()
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<()> {
        Some(())
    }
}

fn validate_stages(stages: &[StageSpec], at: Validator<'_>) {
    at.reject_if(
        stages.is_empty(),
        "there is no stage; add one, such as `{ count: 1 }`, or remove `stages`",
    );
    at.max_entries(stages.len(), STAGES_MAX, "use fewer stages");
    for (index, stage) in stages.iter().enumerate() {
        stage.validate(&stages[..index.min(STAGES_MAX)], at.item(index));
    }
}

impl StageSpec {
    fn validate(&self, earlier: &[Self], at: Validator<'_>) {
        let Self {
            count,
            percent,
            zones,
            nodes,
            bake,
        } = self;
        at.reject_if(
            !exactly_one(&[
                count.is_some(),
                percent.is_some(),
                zones.is_some(),
                nodes.is_some(),
            ]),
            "a stage needs one size; set exactly one of `count`, `percent`, `zones` and `nodes`",
        );
        let check_size = |field: &str, size: fn(&Self) -> Option<u32>| {
            let Some(own) = size(self) else { return };
            at.field(field)
                .reject_if(own == 0, "the stage has no node; set more than 0");
            at.field(field).reject_if(
                own > 0 && earlier.iter().filter_map(size).any(|other| other >= own),
                "the stage is no larger than an earlier one; give the total, including the \
                 earlier stages",
            );
        };
        check_size("count", |stage| stage.count);
        check_size("percent", |stage| stage.percent.map(Percent::millionths));
        check_size("zones", |stage| stage.zones);
        validate_wait(*bake, at.field("bake"));
    }
}

fn validate_wait(time: Option<Time>, at: Validator<'_>) {
    at.nonzero_time(time);
    at.reject_if(
        time.is_some_and(|time| time > WAIT_MAX),
        format_args!("duration is too long; set at most {WAIT_MAX}"),
    );
}
