//! One node's health report on one cluster, and its gossip encoding.
//!
//! The format is `1 <stamp> <seconds fresh> -<address> ... +<address> ...`, separated by single
//! spaces, with unhealthy endpoints first. Decoding is strict.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::time::Duration;

use crate::{ClusterMap, Verdict};

/// The format version, which is the first token.
const FORMAT: &str = "1";

/// The maximum size of an encoded report: about 1,600 IPv4 endpoints, well below the size of a
/// gossip message. Verdicts beyond it are omitted, which makes those endpoints unknown to peers.
pub const REPORT_BYTES_MAX: usize = 32 * 1024;

/// The maximum value of [`Report::fresh_for`].
pub const REPORT_FRESH_MAX: Duration = Duration::from_secs(3600);

/// How long this node's reports stay fresh on a node that has not received its lease.
pub const REPORT_FRESH: Duration = Duration::from_secs(60);

/// One node's reports, for each cluster on which it has a verdict.
pub type Reports = ClusterMap<Report>;

/// One node's verdicts on the endpoints of one cluster that it probes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Report {
    /// Part of the format, but without meaning.
    pub stamp: u64,
    /// How long the report stays fresh after its arrival if there is no lease. Whole seconds, from
    /// 1 s to [`REPORT_FRESH_MAX`].
    pub fresh_for: Duration,
    /// The verdicts. An absent endpoint is unknown to the reporting node.
    pub verdicts: BTreeMap<SocketAddr, Verdict>,
}

/// A report cannot be decoded, and is ignored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// Longer than [`REPORT_BYTES_MAX`].
    #[error("report of {0} bytes exceeds the limit of {REPORT_BYTES_MAX}")]
    TooLong(usize),
    /// An unknown format version.
    #[error("unknown report format `{0}`; upgrade this node")]
    Format(String),
    /// The stamp or the freshness is not a number in range.
    #[error("invalid report header: `{0}` is not a number in range")]
    Header(String),
    /// A token is neither `+address` nor `-address`, or repeats an address.
    #[error("invalid report verdict `{0}`: expected `+address` or `-address`, once per address")]
    Verdict(String),
}

impl Default for Report {
    fn default() -> Self {
        Self {
            stamp: 0,
            fresh_for: REPORT_FRESH,
            verdicts: BTreeMap::new(),
        }
    }
}

impl Report {
    /// Encodes the report. Verdicts beyond [`REPORT_BYTES_MAX`] are omitted, healthy ones first.
    pub fn encode(&self) -> String {
        let seconds = self
            .fresh_for
            .as_secs()
            .clamp(1, REPORT_FRESH_MAX.as_secs());
        let mut text = format!("{FORMAT} {} {seconds}", self.stamp);
        for (kind, sign) in [(Verdict::Unhealthy, '-'), (Verdict::Healthy, '+')] {
            for (address, _) in self
                .verdicts
                .iter()
                .filter(|(_, verdict)| **verdict == kind)
            {
                let before = text.len();
                write!(text, " {sign}{address}").expect("writing to a String does not fail");
                if text.len() > REPORT_BYTES_MAX {
                    text.truncate(before);
                    return text;
                }
            }
        }
        text
    }

    /// Decodes a report.
    pub fn decode(text: &str) -> Result<Self, ReportError> {
        if text.len() > REPORT_BYTES_MAX {
            return Err(ReportError::TooLong(text.len()));
        }
        let mut tokens = text.split(' ');
        let mut header = || tokens.next().unwrap_or_default();
        let format = header();
        if format != FORMAT {
            return Err(ReportError::Format(excerpt(format)));
        }
        let stamp = number(header())?;
        let seconds = header();
        let fresh_for = Duration::from_secs(number(seconds)?);
        if fresh_for.is_zero() || fresh_for > REPORT_FRESH_MAX {
            return Err(ReportError::Header(excerpt(seconds)));
        }
        let mut verdicts = BTreeMap::new();
        for token in tokens {
            let (address, verdict) =
                verdict(token).ok_or_else(|| ReportError::Verdict(excerpt(token)))?;
            if verdicts.insert(address, verdict).is_some() {
                return Err(ReportError::Verdict(excerpt(token)));
            }
        }
        Ok(Self {
            stamp,
            fresh_for,
            verdicts,
        })
    }
}

/// Accepts digits only; `str::parse` would also accept a leading `+`.
fn number(token: &str) -> Result<u64, ReportError> {
    let digits = token.bytes().all(|byte| byte.is_ascii_digit());
    let parsed = if digits { token.parse().ok() } else { None };
    parsed.ok_or_else(|| ReportError::Header(excerpt(token)))
}

fn verdict(token: &str) -> Option<(SocketAddr, Verdict)> {
    let (verdict, address) = match token.split_at_checked(1)? {
        ("+", address) => (Verdict::Healthy, address),
        ("-", address) => (Verdict::Unhealthy, address),
        _ => return None,
    };
    Some((address.parse().ok()?, verdict))
}

/// Truncates untrusted text for a log line.
fn excerpt(text: &str) -> String {
    text.chars().take(48).collect()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_encoding_is_stable_across_versions() {
        let report = Report {
            stamp: 42,
            fresh_for: Duration::from_secs(15),
            verdicts: BTreeMap::from([
                ("10.0.0.1:8000".parse().unwrap(), Verdict::Healthy),
                ("10.0.0.2:8000".parse().unwrap(), Verdict::Unhealthy),
                ("[::1]:80".parse().unwrap(), Verdict::Healthy),
            ]),
        };
        let text = "1 42 15 -10.0.0.2:8000 +10.0.0.1:8000 +[::1]:80";
        assert_eq!(report.encode(), text);
        assert_eq!(Report::decode(text), Ok(report));
    }

    #[test]
    fn rejects_malformed_reports() {
        for text in [
            "", " ", "2 1 15", "1", "1 ", "1 1", "1 +1 15", "1 1 0", "1 1 3601", "1 x 15",
        ] {
            assert!(Report::decode(text).is_err(), "{text:?}");
        }
        for verdict in [
            "",
            " ",
            "+",
            "10.0.0.1:80",
            "?10.0.0.1:80",
            "+10.0.0.1",
            "é",
            "+1 -1",
        ] {
            assert!(
                Report::decode(&format!("1 1 15 {verdict}")).is_err(),
                "{verdict:?}"
            );
        }
        assert!(
            Report::decode("1 1 15 +10.0.0.1:80 -10.0.0.1:80").is_err(),
            "duplicate address"
        );
        assert!(
            Report::decode("1 99999999999999999999 15").is_err(),
            "more than a u64"
        );
        let long = "1".repeat(REPORT_BYTES_MAX + 1);
        assert_eq!(
            Report::decode(&long),
            Err(ReportError::TooLong(REPORT_BYTES_MAX + 1))
        );
    }

    #[test]
    fn truncation_drops_healthy_verdicts_first() {
        let mut verdicts: BTreeMap<SocketAddr, Verdict> = (0..4000)
            .map(|port| {
                (
                    SocketAddr::from(([10, 200, 100, 1], port)),
                    Verdict::Healthy,
                )
            })
            .collect();
        let last = SocketAddr::from(([10, 200, 100, 2], 9));
        verdicts.insert(last, Verdict::Unhealthy);
        let report = Report {
            stamp: 1,
            fresh_for: Duration::from_secs(9),
            verdicts,
        };
        let text = report.encode();
        assert!(text.len() <= REPORT_BYTES_MAX);
        let read = Report::decode(&text).unwrap();
        assert_eq!(read.verdicts.get(&last), Some(&Verdict::Unhealthy));
        assert!(
            (1400..4000).contains(&read.verdicts.len()),
            "{}",
            read.verdicts.len()
        );
    }

    proptest! {
        #[test]
        fn reports_round_trip(
            stamp: u64,
            seconds in 1u64..=3600,
            verdicts in prop::collection::btree_map(
                (any::<IpAddr>(), any::<u16>()).prop_map(SocketAddr::from),
                prop_oneof![Just(Verdict::Healthy), Just(Verdict::Unhealthy)],
                0..40,
            ),
        ) {
            let report = Report { stamp, fresh_for: Duration::from_secs(seconds), verdicts };
            prop_assert_eq!(Report::decode(&report.encode()), Ok(report));
        }

        #[test]
        fn garbage_never_panics(text in "\\PC{0,80}", tail in "[0-9 .:+\\-\\[\\]]{0,80}") {
            let _ = Report::decode(&text);
            let _ = Report::decode(&format!("1 1 15 {tail}"));
        }
    }
}
