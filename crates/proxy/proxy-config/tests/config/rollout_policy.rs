//! The `RolloutPolicy` kind.

use proxy_config::resource::RolloutPolicySpec;
use proxy_config::{Kind, parse_documents};

use crate::{BASE, compiled, routed, set, texts, with};

#[test]
fn the_policy_needs_no_name_and_leaves_the_proxy_alone() {
    let config = with(&set(BASE), "{kind: RolloutPolicy, stage_by_default: true}");
    assert!(config.resource(&RolloutPolicySpec::id()).is_some());
    let route = routed(&compiled(&config), "shop.test", "/a");
    assert_eq!(route.as_deref(), Some("a"));
    for word in ["RolloutPolicy", "rollout-policy", "rolloutpolicies"] {
        assert_eq!(word.parse(), Ok(Kind::RolloutPolicy));
    }
}

#[test]
fn a_policy_that_would_not_protect_as_written_is_refused() {
    for (fields, expected) in [
        ("name: other", "there is only one RolloutPolicy"),
        ("nodes: [n1]", "move `nodes` into one of its `stages`"),
        ("stages: []", "there is no stage"),
        ("stages: [{bake: 1m}]", "stages[0]: a stage needs one size"),
        ("stages: [{count: 1, zones: 1}]", "a stage needs one size"),
        (
            "stages: [{percent: 0}]",
            "stages[0].percent: the stage has no node",
        ),
        (
            "stages: [{count: 2}, {count: 2}]",
            "stages[1].count: the stage is no larger",
        ),
        (
            "stages: [{count: 1, bake: 2d}]",
            "duration is too long; set at most 1d",
        ),
        ("bake: 0s", "duration is zero"),
        ("thresholds: {errors: 101}", "is not a percentage"),
        (
            "thresholds: {latency_floor: 1m}",
            "thresholds.latency_floor",
        ),
    ] {
        let text = format!("{{kind: RolloutPolicy, {fields}}}");
        let errors = texts(&parse_documents("in.yaml", &text).unwrap_err());
        assert!(
            errors.len() == 1 && errors[0].contains(expected),
            "{fields}: {errors:?}"
        );
    }
}
