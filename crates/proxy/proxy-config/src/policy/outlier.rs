//! Outlier detection, with Envoy's field names and defaults.

use std::fmt;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::units::Time;

/// More frequent sweeps would be a load, and rates over a shorter time would be meaningless.
const INTERVAL_MIN_MS: u128 = 10;
const DEFAULT_CONSECUTIVE: u32 = 5;
const DEFAULT_MINIMUM_HOSTS: u32 = 5;
const DEFAULT_SUCCESS_RATE_VOLUME: u32 = 100;
const DEFAULT_STDEV_FACTOR: u32 = 1900;
const DEFAULT_FAILURE_VOLUME: u32 = 50;
const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_BASE_EJECTION: Duration = Duration::from_secs(30);
const DEFAULT_MAX_EJECTION: Duration = Duration::from_secs(300);
const DEFAULT_MAX_EJECTION_PERCENT: u8 = 10;

/// Outlier detection: each node temporarily ejects endpoints based on the responses to its own
/// traffic. Field names and defaults are Envoy's. A trailers-only gRPC response with status
/// UNAVAILABLE counts as a 503. Failures that a client can cause on its own do not count: a TLS
/// failure for a name that no endpoint serves (`auto_sni`), and a connection that breaks while the
/// request is still being sent after one second.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OutlierSpec {
    /// The number of consecutive 5xx responses that ejects an endpoint. Connect failures and
    /// missing responses count too. 0 disables it.
    ///
    /// Default: `5`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consecutive_5xx: Option<u32>,
    /// The number of consecutive 502, 503 or 504 responses that ejects an endpoint. Connect
    /// failures and missing responses count too.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consecutive_gateway_failure: Option<u32>,
    /// Counts connect failures and timeouts separately from error responses, and only toward
    /// `consecutive_local_origin_failure`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split_external_local_origin_errors: Option<bool>,
    /// With `split_external_local_origin_errors`: the number of consecutive local failures that
    /// ejects an endpoint. 0 disables it.
    ///
    /// Default: `5`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consecutive_local_origin_failure: Option<u32>,
    /// Ejects endpoints whose success rate is far below that of the others.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub success_rate: Option<bool>,
    /// Success rates are compared only if at least this many endpoints have enough requests.
    ///
    /// Default: `5`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub success_rate_minimum_hosts: Option<u32>,
    /// The number of requests per interval that an endpoint needs for the comparison.
    ///
    /// Default: `100`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub success_rate_request_volume: Option<u32>,
    /// The distance below the mean that ejects an endpoint, in thousandths of a standard deviation.
    ///
    /// Default: `1900`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub success_rate_stdev_factor: Option<u32>,
    /// Ejects an endpoint that fails this percentage of its requests, regardless of the others, 1
    /// to 100. Envoy's default threshold is 85.
    ///
    /// Default: disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_percentage_threshold: Option<u8>,
    /// Failure percentages are evaluated only if at least this many endpoints have enough requests.
    ///
    /// Default: `5`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_percentage_minimum_hosts: Option<u32>,
    /// The number of requests per interval that an endpoint needs for its failure percentage to
    /// count.
    ///
    /// Default: `50`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_percentage_request_volume: Option<u32>,
    /// How often rates are evaluated and ejections are checked for expiry.
    ///
    /// Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval: Option<Time>,
    /// The duration of the first ejection. The n-th ejection in close succession lasts n times as
    /// long.
    ///
    /// Default: `30s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base_ejection_time: Option<Time>,
    /// The maximum duration of an ejection.
    ///
    /// Default: `300s`, or `base_ejection_time` if longer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ejection_time: Option<Time>,
    /// The maximum random time added to an ejection, so that endpoints do not all return at once.
    ///
    /// Default: `0s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ejection_time_jitter: Option<Time>,
    /// The maximum percentage of endpoints that are ejected at a time. One endpoint can always be
    /// ejected.
    ///
    /// Default: `10`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ejection_percent: Option<u8>,
}

impl OutlierSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            consecutive_5xx: _,
            consecutive_gateway_failure: _,
            split_external_local_origin_errors: split,
            consecutive_local_origin_failure,
            success_rate,
            success_rate_minimum_hosts: rate_hosts,
            success_rate_request_volume: rate_volume,
            success_rate_stdev_factor: stdev_factor,
            failure_percentage_threshold: threshold,
            failure_percentage_minimum_hosts: failure_hosts,
            failure_percentage_request_volume: failure_volume,
            interval,
            base_ejection_time: base,
            max_ejection_time: max,
            max_ejection_time_jitter: _,
            max_ejection_percent,
        } = *self;
        at.field("consecutive_local_origin_failure").reject_if(
            consecutive_local_origin_failure.is_some() && split != Some(true),
            "local failures are not counted separately; add \
             `split_external_local_origin_errors: true`, or remove this field",
        );
        at.field("success_rate").reject_if(
            success_rate == Some(false) && rate_hosts.or(rate_volume).or(stdev_factor).is_some(),
            "disabled, but its parameters are set; enable it, or remove them",
        );
        let threshold_field = at.field("failure_percentage_threshold");
        threshold_field.reject_if(
            threshold.is_none() && failure_hosts.or(failure_volume).is_some(),
            "required by the other `failure_percentage` fields; set 1 to 100, such as 85",
        );
        threshold_field.in_range(threshold, 1..=100);
        at.field("success_rate_minimum_hosts").nonzero(rate_hosts);
        at.field("success_rate_request_volume").nonzero(rate_volume);
        at.field("failure_percentage_minimum_hosts")
            .nonzero(failure_hosts);
        at.field("failure_percentage_request_volume")
            .nonzero(failure_volume);
        at.field("interval").min_interval(interval, INTERVAL_MIN_MS);
        at.field("base_ejection_time").nonzero_time(base);
        at.field("max_ejection_time").reject_if(
            base.zip(max).is_some_and(|(base, max)| max < base),
            "shorter than `base_ejection_time`; set at least that",
        );
        at.field("max_ejection_time").nonzero_time(max);
        at.field("max_ejection_percent")
            .percent(max_ejection_percent);
    }

    pub(crate) fn compile(&self) -> OutlierDetection {
        let Self {
            consecutive_5xx,
            consecutive_gateway_failure,
            split_external_local_origin_errors,
            consecutive_local_origin_failure: local_failures,
            success_rate,
            success_rate_minimum_hosts,
            success_rate_request_volume,
            success_rate_stdev_factor,
            failure_percentage_threshold,
            failure_percentage_minimum_hosts,
            failure_percentage_request_volume,
            interval,
            base_ejection_time,
            max_ejection_time,
            max_ejection_time_jitter,
            max_ejection_percent,
        } = *self;
        let base = base_ejection_time.map_or(DEFAULT_BASE_EJECTION, |time| time.0);
        OutlierDetection {
            consecutive_5xx: consecutive_5xx.unwrap_or(DEFAULT_CONSECUTIVE),
            consecutive_gateway_failure: consecutive_gateway_failure.unwrap_or(0),
            split_local_origin: split_external_local_origin_errors == Some(true),
            consecutive_local_origin_failure: local_failures.unwrap_or(DEFAULT_CONSECUTIVE),
            success_rate: (success_rate != Some(false)).then(|| SuccessRate {
                minimum_hosts: success_rate_minimum_hosts.unwrap_or(DEFAULT_MINIMUM_HOSTS),
                request_volume: success_rate_request_volume.unwrap_or(DEFAULT_SUCCESS_RATE_VOLUME),
                stdev_factor: success_rate_stdev_factor.unwrap_or(DEFAULT_STDEV_FACTOR),
            }),
            failure_percentage: failure_percentage_threshold.map(|threshold| FailurePercentage {
                threshold,
                minimum_hosts: failure_percentage_minimum_hosts.unwrap_or(DEFAULT_MINIMUM_HOSTS),
                request_volume: failure_percentage_request_volume.unwrap_or(DEFAULT_FAILURE_VOLUME),
            }),
            interval: interval.map_or(DEFAULT_INTERVAL, |time| time.0),
            base_ejection_time: base,
            max_ejection_time: max_ejection_time
                .map_or_else(|| DEFAULT_MAX_EJECTION.max(base), |time| time.0),
            max_ejection_time_jitter: max_ejection_time_jitter.unwrap_or_default().0,
            max_ejection_percent: max_ejection_percent.unwrap_or(DEFAULT_MAX_EJECTION_PERCENT),
        }
    }
}

/// Compiled outlier detection. The detector itself is in `proxy-balance`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutlierDetection {
    /// The number of consecutive 5xx responses that ejects; 0 disables it. Local failures count
    /// too, unless `split_local_origin` is set.
    pub consecutive_5xx: u32,
    /// The number of consecutive 502, 503 or 504 responses that ejects; 0 disables it.
    pub consecutive_gateway_failure: u32,
    /// Whether local failures (connect errors, timeouts) are counted separately from error
    /// responses.
    pub split_local_origin: bool,
    /// The number of consecutive local failures that ejects, with `split_local_origin`; 0 disables
    /// it.
    pub consecutive_local_origin_failure: u32,
    /// Ejection for a success rate far below the other endpoints'; `None` disables it.
    pub success_rate: Option<SuccessRate>,
    /// Ejection for a fixed failure percentage; `None` disables it.
    pub failure_percentage: Option<FailurePercentage>,
    /// How often rates are evaluated and ejections are checked for expiry.
    pub interval: Duration,
    /// The duration of the first ejection; the n-th in close succession lasts n times as long.
    pub base_ejection_time: Duration,
    /// The maximum duration of an ejection.
    pub max_ejection_time: Duration,
    /// The maximum random time added, so that endpoints do not all return at once.
    pub max_ejection_time_jitter: Duration,
    /// The maximum percentage of endpoints ejected at a time. One can always be ejected.
    pub max_ejection_percent: u8,
}

impl fmt::Display for OutlierDetection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let consecutive = [
            (self.consecutive_5xx, "5xx responses"),
            (self.consecutive_gateway_failure, "gateway failures"),
            (
                match self.split_local_origin {
                    true => self.consecutive_local_origin_failure,
                    false => 0,
                },
                "local failures",
            ),
        ];
        let mut reasons: Vec<String> = consecutive
            .iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!("{count} consecutive {what}"))
            .collect();
        if self.success_rate.is_some() {
            reasons.push("a success rate far below the mean".to_owned());
        }
        if let Some(share) = &self.failure_percentage {
            reasons.push(format!("{} % failures", share.threshold));
        }
        let base = Time(self.base_ejection_time);
        let max_percent = self.max_ejection_percent;
        write!(
            f,
            "{}; base ejection time {base}, at most {max_percent} % ejected",
            reasons.join(", ")
        )
    }
}

/// Ejection for a success rate far below the mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SuccessRate {
    /// The minimum number of endpoints with enough requests.
    pub minimum_hosts: u32,
    /// The minimum number of requests per endpoint and interval.
    pub request_volume: u32,
    /// The distance below the mean that ejects, in thousandths of a standard deviation.
    pub stdev_factor: u32,
}

/// Ejection for a high failure percentage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailurePercentage {
    /// The failure percentage that ejects.
    pub threshold: u8,
    /// The minimum number of endpoints with enough requests.
    pub minimum_hosts: u32,
    /// The minimum number of requests per endpoint and interval.
    pub request_volume: u32,
}
