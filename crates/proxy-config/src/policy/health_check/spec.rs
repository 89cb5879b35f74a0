//! A cluster's active health check, as written.

use std::borrow::Cow;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::value::units::Time;
use crate::value::{HealthCheckPath, ValueError};

/// The statuses of final responses.
const STATUSES: RangeInclusive<u16> = 200..=599;

/// An active health check: `http`, `grpc` or `tcp`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HealthCheckSpec {
    /// `GET` this path; any 2xx is healthy, unless `healthy_statuses` is given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HealthCheckPath>,
    /// Ask gRPC's health service (`grpc.health.v1`) for this service, or for the whole server if it is
    /// `""`; SERVING is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<String>,
    /// `true`: it is enough that a connection can be made: with TLS, unless only requests have a name for that (`auto_sni`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<bool>,
    /// For `http` and `grpc`: the `Host` header; left out: the endpoint's name, if it has one, or its
    /// address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The time between two probes; left out: 2s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<Time>,
    /// The time for an answer; left out: 1s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
    /// So many failures in a row make an endpoint unhealthy; left out: 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unhealthy_after: Option<u32>,
    /// So many successes in a row make it healthy again; left out: 2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_after: Option<u32>,
    /// For `http`: the response statuses that count as healthy, instead of 200-299. Redirects are not
    /// followed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_statuses: Option<Vec<StatusRange>>,
    /// `true`: a new endpoint gets no traffic, and does not count towards `panic_threshold`, until
    /// probes first find it healthy. While no endpoint of the cluster (or subset) has been found healthy,
    /// as just after a node starts, none is held back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_new_endpoints: Option<bool>,
}

/// One HTTP status, or an inclusive range of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatusRange(pub(crate) RangeInclusive<u16>);

impl FromStr for StatusRange {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let status = |digits: &str| {
            digits
                .trim()
                .parse()
                .ok()
                .filter(|it| STATUSES.contains(it))
        };
        let (first, last) = match text.to_ascii_lowercase().strip_suffix("xx") {
            Some(class) => (status(&format!("{class}00")), status(&format!("{class}99"))),
            None => {
                let (first, last) = text.split_once('-').unwrap_or((text, text));
                (status(first), status(last))
            }
        };
        match first.zip(last) {
            Some((first, last)) if first <= last => Ok(Self(first..=last)),
            _ => Err(ValueError::new(format!(
                "{text:?} is not a status from 200 to 599 or an ascending range of them; \
                 write 204, 200-399 or 3xx"
            ))),
        }
    }
}

impl fmt::Display for StatusRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.start(), self.0.end()) {
            (first, last) if first == last => write!(f, "{first}"),
            (first, last) => write!(f, "{first}-{last}"),
        }
    }
}

impl Serialize for StatusRange {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for StatusRange {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct NumberOrText;

        impl Visitor<'_> for NumberOrText {
            type Value = StatusRange;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a status such as 204, or a range such as 200-399")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<StatusRange, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<StatusRange, E> {
                self.visit_str(&number.to_string())
            }
        }

        input.deserialize_any(NumberOrText)
    }
}

impl JsonSchema for StatusRange {
    fn schema_name() -> Cow<'static, str> {
        "StatusRange".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": ["string", "integer"],
            "description": "An HTTP status from 200 to 599 (`204`), an inclusive range (`200-399`) or a class (`3xx`).",
            "pattern": "^[2-5]([xX]{2}|[0-9]{2}( *- *[2-5][0-9]{2})?)$",
            "minimum": STATUSES.start(),
            "maximum": STATUSES.end(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_documents;

    fn parse(probe: &str) -> Result<(), String> {
        let text =
            format!("{{kind: Cluster, name: a, endpoints: ['10.0.0.1:80'], probe: {probe}}}");
        let parsed = parse_documents("test", &text);
        parsed.map(drop).map_err(|errors| format!("{errors:?}"))
    }

    #[test]
    fn statuses_have_one_canonical_form() {
        for (text, canonical) in [
            ("204", "204"),
            ("204-204", "204"),
            ("200 - 399", "200-399"),
            ("3xx", "300-399"),
            ("5XX", "500-599"),
        ] {
            assert_eq!(text.parse::<StatusRange>().unwrap().to_string(), canonical);
        }
        for text in [
            "", "xx", "1xx", "20x", "20xx", "199", "600", "399-200", "200-", "-200", "é",
        ] {
            assert!(text.parse::<StatusRange>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn healthy_statuses_need_an_http_probe_and_a_status() {
        assert_eq!(
            parse("{http: /, healthy_statuses: [200, 3xx, '401-403']}"),
            Ok(())
        );
        for (probe, cause) in [
            (
                "{tcp: true, healthy_statuses: [200]}",
                "only an `http` probe",
            ),
            (
                "{grpc: '', healthy_statuses: [200]}",
                "only an `http` probe",
            ),
            (
                "{http: /, healthy_statuses: []}",
                "no response would be healthy",
            ),
            ("{http: /, healthy_statuses: [99]}", "from 200 to 599"),
        ] {
            let error = parse(probe).unwrap_err();
            assert!(error.contains(cause), "{probe}: {error}");
        }
    }
}
