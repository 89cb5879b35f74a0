//! Converts the `RolloutPolicy` resource to the settings of the roll-out state machine.

use proxy_config::resource::{
    LowTrafficAction, NodeSelector, Percent, Spec, StageSpec, ThresholdsSpec,
};
use proxy_config::{Resource, Time};
use rollout::{LowTraffic, Policy, Selector, StageRule, StageSize, Thresholds};

/// The policy that the `RolloutPolicy` resource sets, or the default one if there is none.
pub(crate) fn policy_of(resource: Option<&Resource>) -> Policy {
    let default = Policy::default();
    let Some(Spec::RolloutPolicy(spec)) = resource.map(|resource| &resource.spec) else {
        return default;
    };
    Policy {
        stage_by_default: spec.stage_by_default.unwrap_or(default.stage_by_default),
        stages: match &spec.stages {
            Some(stages) => stages.iter().filter_map(stage_rule).collect(),
            None => default.stages,
        },
        bake_ms: spec.bake.map_or(default.bake_ms, millis),
        min_requests: spec.min_requests.map_or(default.min_requests, u64::from),
        passes_idle: spec.min_requests.is_none() && spec.on_low_traffic.is_none(),
        traffic_timeout_ms: spec
            .traffic_timeout
            .map_or(default.traffic_timeout_ms, millis),
        on_low_traffic: match spec.on_low_traffic {
            Some(LowTrafficAction::Pause) => LowTraffic::Pause,
            Some(LowTrafficAction::Revert) => LowTraffic::Revert,
            None => default.on_low_traffic,
        },
        confirm_not_judged: spec
            .confirm_not_judged
            .unwrap_or(default.confirm_not_judged),
        watch_ms: spec.watch.map_or(default.watch_ms, millis),
        thresholds: spec
            .thresholds
            .as_ref()
            .map_or(default.thresholds, thresholds),
    }
}

pub(crate) fn selector(selector: &NodeSelector) -> Selector {
    match selector {
        NodeSelector::Names(names) => Selector::Names(names.clone()),
        NodeSelector::Labels(labels) => Selector::Labels(labels.clone()),
    }
}

/// `None` for a stage without a size, which validation refuses.
fn stage_rule(spec: &StageSpec) -> Option<StageRule> {
    let sizes = [
        spec.count.map(StageSize::Count),
        spec.percent.map(Percent::millionths).map(StageSize::Share),
        spec.zones.map(StageSize::Zones),
        spec.nodes.as_ref().map(selector).map(StageSize::Nodes),
    ];
    Some(StageRule {
        size: sizes.into_iter().flatten().next()?,
        bake_ms: spec.bake.map(millis),
    })
}

fn thresholds(spec: &ThresholdsSpec) -> Thresholds {
    let default = Thresholds::default();
    let share = |percent: Option<Percent>, default| percent.map_or(default, Percent::millionths);
    Thresholds {
        errors: share(spec.errors, default.errors),
        client_errors: share(spec.client_errors, default.client_errors),
        slow_requests: share(spec.slow_requests, default.slow_requests),
        latency_floor_ms: spec.latency_floor.map_or(default.latency_floor_ms, millis),
        unhealthy_endpoints: share(spec.unhealthy_endpoints, default.unhealthy_endpoints),
    }
}

fn millis(time: Time) -> u64 {
    u64::try_from(time.0.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Policy {
        policy_of(
            proxy_config::parse_documents("in.yaml", text)
                .unwrap()
                .first(),
        )
    }

    #[test]
    fn the_documented_defaults_are_the_real_ones() {
        let spelled_out = parse(
            "{kind: RolloutPolicy, stage_by_default: false, stages: [{count: 1}, {zones: 1}], \
             bake: 10s, min_requests: 20, traffic_timeout: 30s, on_low_traffic: pause, \
             thresholds: {errors: 2, client_errors: 10, slow_requests: 20, latency_floor: 100ms, \
             unhealthy_endpoints: 25}, watch: 10m, confirm_not_judged: false}",
        );
        assert!(!spelled_out.passes_idle);
        let spelled_out = Policy {
            passes_idle: true,
            ..spelled_out
        };
        assert_eq!(spelled_out, policy_of(None));
        assert_eq!(spelled_out, parse("{kind: RolloutPolicy, thresholds: {}}"));
    }

    #[test]
    fn every_field_reaches_the_policy() {
        let canary = Selector::Labels([("tier".into(), "canary".into())].into());
        let rule = |size, bake_ms| StageRule { size, bake_ms };
        let expected = Policy {
            stage_by_default: true,
            stages: vec![
                rule(StageSize::Nodes(canary), Some(60_000)),
                rule(StageSize::Count(3), None),
                rule(StageSize::Zones(1), None),
                rule(StageSize::Share(500_000), None),
            ],
            bake_ms: 30_000,
            min_requests: 100,
            passes_idle: false,
            traffic_timeout_ms: 300_000,
            on_low_traffic: LowTraffic::Revert,
            confirm_not_judged: true,
            watch_ms: 1_800_000,
            thresholds: Thresholds {
                errors: 5000,
                client_errors: 50_000,
                slow_requests: 100_000,
                latency_floor_ms: 250,
                unhealthy_endpoints: 500_000,
            },
        };
        let example = include_str!("../../../../../config-examples/rollout.yaml");
        assert_eq!(parse(example), expected);
    }
}
