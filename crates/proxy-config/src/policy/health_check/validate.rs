//! Validates a cluster's active health check.

use crate::resource::HealthCheckSpec;
use crate::validation::Findings;
use crate::value::host::normalize_host;
use crate::value::units::Time;

/// Probes closer together are a load, not a check.
const PROBE_EVERY_MIN_MS: u128 = 50;
/// A service to probe has a name of so many bytes at most.
const SERVICE_BYTES_MAX: usize = 256;

pub(crate) fn check(probe: &HealthCheckSpec, findings: &mut Findings) {
    let requested = [
        probe.http.is_some(),
        probe.grpc.is_some(),
        probe.tcp.is_some(),
    ];
    let is_one = requested.iter().filter(|requested| **requested).count() == 1;
    findings.refuse_if(!is_one || probe.tcp == Some(false), "probe", || {
        "a probe asks one thing; give `http: /path`, `grpc: service` or `tcp: true`".into()
    });
    let no_service = |service: &String| {
        service.len() > SERVICE_BYTES_MAX || !service.bytes().all(|byte| byte.is_ascii_graphic())
    };
    findings.refuse_if(
        probe.grpc.as_ref().is_some_and(no_service),
        "probe.grpc",
        || "not the name of a service; give one like `package.Service`, or `\"\"`".into(),
    );
    let bad_host = |host: &String| probe.tcp.is_some() || normalize_host(host).is_err();
    findings.refuse_if(
        probe.host.as_ref().is_some_and(bad_host),
        "probe.host",
        || {
            "not a host for a probe; give a host name along with `http` or `grpc`, or leave it out"
                .into()
        },
    );
    if let Some(statuses) = &probe.healthy_statuses {
        findings.refuse_if(probe.http.is_none(), "probe.healthy_statuses", || {
            "only an `http` probe gets a status; remove this field".into()
        });
        findings.refuse_if(statuses.is_empty(), "probe.healthy_statuses", || {
            "no response would be healthy; list a status, or remove this field for 200-299".into()
        });
    }
    let hasty = |time: Time| time.0.as_millis() < PROBE_EVERY_MIN_MS;
    findings.refuse_if(probe.every.is_some_and(hasty), "probe.every", || {
        format!("too often; give at least {PROBE_EVERY_MIN_MS}ms")
    });
    findings.refuse_zero_time("probe.timeout", probe.timeout);
    findings.refuse_zero("probe.unhealthy_after", probe.unhealthy_after);
    findings.refuse_zero("probe.healthy_after", probe.healthy_after);
}
