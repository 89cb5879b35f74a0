//! Outlier detection.

use std::time::Duration;

use proxy_config::compiled::{FailurePercentage, OutlierDetection, SuccessRate};
use proxy_config::{Time, parse_documents};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, ExplainedEjection, explain};

use crate::{BASE, compiled, named, set, texts, with};

fn outlier(text: &str) -> Option<OutlierDetection> {
    let text = format!("{{kind: Cluster, name: a, endpoints: ['10.0.0.1:80'], {text}}}");
    let compiled = compiled(&with(&set(BASE), &text));
    compiled.config.clusters[&named("a")].outlier.clone()
}

#[test]
fn outlier_detection_is_opt_in_with_envoys_defaults() {
    assert_eq!(outlier(""), None);
    let envoys = OutlierDetection {
        consecutive_5xx: 5,
        consecutive_gateway_failure: 0,
        split_local_origin: false,
        consecutive_local_origin_failure: 5,
        success_rate: Some(SuccessRate {
            minimum_hosts: 5,
            request_volume: 100,
            stdev_factor: 1900,
        }),
        failure_percentage: None,
        interval: Duration::from_secs(10),
        base_ejection_time: Duration::from_secs(30),
        max_ejection_time: Duration::from_secs(300),
        max_ejection_time_jitter: Duration::ZERO,
        max_ejection_percent: 10,
    };
    assert_eq!(outlier("outlier: {}"), Some(envoys.clone()));
    let given = outlier(
        "outlier: {consecutive_5xx: 0, consecutive_gateway_failure: 3, success_rate: false,
          split_external_local_origin_errors: true, consecutive_local_origin_failure: 2,
          failure_percentage_threshold: 85, base_ejection_time: 10m, max_ejection_percent: 50}",
    );
    let expected = OutlierDetection {
        consecutive_5xx: 0,
        consecutive_gateway_failure: 3,
        split_local_origin: true,
        consecutive_local_origin_failure: 2,
        success_rate: None,
        failure_percentage: Some(FailurePercentage {
            threshold: 85,
            minimum_hosts: 5,
            request_volume: 50,
        }),
        base_ejection_time: Duration::from_secs(600),
        // The default maximum is raised to the base time.
        max_ejection_time: Duration::from_secs(600),
        max_ejection_percent: 50,
        ..envoys
    };
    assert_eq!(given, Some(expected));
}

#[test]
fn validates_outlier_detection() {
    for (fields, part) in [
        (
            "consecutive_local_origin_failure: 3",
            "outlier.consecutive_local_origin_failure: local failures are not counted \
             separately; add",
        ),
        (
            "success_rate: false, success_rate_stdev_factor: 1000",
            "outlier.success_rate: disabled, but its parameters are set",
        ),
        (
            "failure_percentage_request_volume: 9",
            "outlier.failure_percentage_threshold: required by the other",
        ),
        (
            "failure_percentage_threshold: 101",
            "outlier.failure_percentage_threshold: out of range",
        ),
        (
            "success_rate_minimum_hosts: 0",
            "outlier.success_rate_minimum_hosts: value is 0",
        ),
        (
            "interval: 1ms",
            "outlier.interval: interval is too short; set at least 10ms",
        ),
        (
            "base_ejection_time: 0s",
            "outlier.base_ejection_time: duration is zero",
        ),
        (
            "base_ejection_time: 2s, max_ejection_time: 1s",
            "outlier.max_ejection_time: shorter than `base_ejection_time`",
        ),
        (
            "max_ejection_percent: 101",
            "outlier.max_ejection_percent: out of range; set 0 to 100",
        ),
        (
            "enforcing_success_rate: 5",
            "unknown field `enforcing_success_rate`",
        ),
    ] {
        let text = format!(
            "{{kind: Cluster, name: a, endpoints: ['10.0.0.1:80'], outlier: {{{fields}}}}}"
        );
        let errors = parse_documents("in.yaml", &text).expect_err("the input is invalid");
        let found = texts(&errors);
        assert!(
            found.len() == 1 && found[0].contains(part),
            "{found:?} should have {part}"
        );
    }
}

#[test]
fn explain_shows_ejections() {
    let compiled = compiled(&set(BASE));
    let request = ExplainRequest::get("http://shop.test/").unwrap();
    let health = EndpointHealth {
        ejected: Some(ExplainedEjection {
            reason: "consecutive_5xx".to_owned(),
            remaining: Time(Duration::from_secs(25)),
        }),
        ..EndpointHealth::default()
    };
    let text = explain(&compiled.config, &request, &|_, _| health.clone()).to_string();
    let part = ": unknown, ejected for consecutive_5xx (25s left)\n";
    assert!(text.contains(part), "{text}\nshould have {part}");
}
