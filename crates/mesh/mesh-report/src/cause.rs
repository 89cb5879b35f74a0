//! Why an endpoint, or an attempt at one, fails. Every command and page uses these words.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

/// The most nodes that the text of a [`CauseRow`] names.
const NAMED_NODES_MAX: usize = 3;

/// Why a probe or an attempt failed. In JSON it is a code, such as `connection_refused` or
/// `status_503`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Cause {
    /// Nothing listens at the address.
    ConnectionRefused,
    /// The connect, or its TLS handshake, did not finish in time.
    ConnectTimeout,
    /// The host or its network is unreachable.
    NoRoute,
    /// The Unix socket does not exist.
    NoSocket,
    /// The kernel, or the rules of the cluster's namespace, forbid the connection.
    NotPermitted,
    /// The connect failed with any other error.
    ConnectFailed,
    /// The endpoint closed or reset the connection, or reset the stream, before it responded.
    ConnectionReset,
    /// It did not respond in time.
    ResponseTimeout,
    /// It responded with this HTTP status.
    Status(u16),
    /// Its response violates the protocol.
    UnexpectedResponse,
    /// It refused a request without processing it.
    RequestRefused,
    /// Its gRPC health service reports that it is not serving.
    GrpcNotServing,
    /// The call to that service failed with this gRPC status.
    GrpcStatus(u16),
    /// This step of a send-and-expect probe failed, counting from 1.
    ProbeStep(u16),
    /// Its certificate has expired, or is not valid yet.
    CertificateExpired,
    /// Its certificate is not from a trusted CA.
    CertificateUntrusted,
    /// Its certificate is for another name.
    CertificateName,
    /// The TLS handshake failed in any other way.
    TlsFailed,
    /// Its DNS name has no address.
    NameNotResolved,
    /// The cluster is at one of its limits.
    CircuitBreaker,
    /// Gossip has lost the instance's node.
    NodeDown,
    /// The service port of the instance's node cannot be reached.
    NodeUnreachable,
    /// The instance's holder reports that it is not ready.
    NotReady,
    /// The instance is being stopped on purpose.
    Draining,
    /// One that a later version reports.
    #[default]
    Other,
}

/// How a [`Cause`] is shown. A cause's number follows its code and its text.
struct Description {
    code: &'static str,
    text: &'static str,
    remedy: &'static str,
}

impl Cause {
    /// Every cause, with `number` in those that have one.
    fn all(number: u16) -> [Self; 25] {
        [
            Self::ConnectionRefused,
            Self::ConnectTimeout,
            Self::NoRoute,
            Self::NoSocket,
            Self::NotPermitted,
            Self::ConnectFailed,
            Self::ConnectionReset,
            Self::ResponseTimeout,
            Self::Status(number),
            Self::UnexpectedResponse,
            Self::RequestRefused,
            Self::GrpcNotServing,
            Self::GrpcStatus(number),
            Self::ProbeStep(number),
            Self::CertificateExpired,
            Self::CertificateUntrusted,
            Self::CertificateName,
            Self::TlsFailed,
            Self::NameNotResolved,
            Self::CircuitBreaker,
            Self::NodeDown,
            Self::NodeUnreachable,
            Self::NotReady,
            Self::Draining,
            Self::Other,
        ]
    }

    /// What to do about this cause.
    pub fn remedy(self) -> &'static str {
        self.describe().remedy
    }

    fn number(self) -> Option<u16> {
        match self {
            Self::Status(it) | Self::GrpcStatus(it) | Self::ProbeStep(it) => Some(it),
            _ => None,
        }
    }

    #[rustfmt::skip]
    fn describe(self) -> Description {
        let (code, text, remedy) = match self {
            Self::ConnectionRefused => ("connection_refused", "connection refused",
                "start the application, or correct the address: nothing listens there"),
            Self::ConnectTimeout => ("connect_timeout", "connect timeout",
                "check that the endpoint's machine runs, and that no firewall drops its packets"),
            Self::NoRoute => ("no_route", "no route to host",
                "check the network between these nodes and the endpoint's machine"),
            Self::NoSocket => ("no_socket", "socket not found",
                "start the application, or correct the path of its socket"),
            Self::NotPermitted => ("not_permitted", "connection not permitted",
                "give the node access to the address; on the node itself, a team needs a grant in `node_upstreams`"),
            Self::ConnectFailed => ("connect_failed", "connect failed",
                "check that these nodes have a network address from which to reach the endpoint"),
            Self::ConnectionReset => ("connection_reset", "connection reset",
                "look in the application's log for why it closes connections without a response"),
            Self::ResponseTimeout => ("response_timeout", "response timeout",
                "find out why the application is slow to respond"),
            Self::Status(_) => ("status", "status",
                "look in the application's log for why it sends this status"),
            Self::UnexpectedResponse => ("unexpected_response", "unexpected response",
                "configure the protocol that the application speaks on this port"),
            Self::RequestRefused => ("request_refused", "request refused",
                "find out why the application does not accept requests"),
            Self::GrpcNotServing => ("grpc_not_serving", "gRPC not serving",
                "look in the application's log for why its health service reports this"),
            Self::GrpcStatus(_) => ("grpc_status", "gRPC status",
                "check that the application has a health service for the name in the probe"),
            Self::ProbeStep(_) => ("probe_step", "no expected reply in probe step",
                "compare that step with the application's reply; the node's log has the details"),
            Self::CertificateExpired => ("certificate_expired", "expired certificate",
                "renew the endpoint's certificate"),
            Self::CertificateUntrusted => ("certificate_untrusted", "untrusted certificate",
                "set `tls.trusted_ca` to the CA that issued the endpoint's certificate"),
            Self::CertificateName => ("certificate_name", "certificate for another name",
                "set `tls.sni` or `tls.subject_alt_names` to a name in the endpoint's certificate"),
            Self::TlsFailed => ("tls_failed", "TLS handshake failed",
                "compare the TLS settings of both sides; the node's log has the details"),
            Self::NameNotResolved => ("name_not_resolved", "name not resolved",
                "check the name, and the node's resolver"),
            Self::CircuitBreaker => ("circuit_breaker", "circuit breaker open",
                "find out why the upstream is slow, or raise the cluster's limits"),
            Self::NodeDown => ("node_down", "node down",
                "start the instance's node; see `skein status`"),
            Self::NodeUnreachable => ("node_unreachable", "node unreachable",
                "check that the instance's node runs, and that these nodes reach its service port"),
            Self::NotReady => ("not_ready", "it does not listen, or fails its own health check",
                "look in the application's log for why it is not ready"),
            Self::Draining => ("draining", "instance stopping",
                "wait until the instance has stopped"),
            Self::Other => ("other", "a cause that this version does not know",
                "ask a node of the newest version"),
        };
        Description { code, text, remedy }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.describe().text)?;
        self.number().map_or(Ok(()), |it| write!(f, " {it}"))
    }
}

impl From<Cause> for String {
    fn from(cause: Cause) -> Self {
        let code = cause.describe().code;
        (cause.number()).map_or_else(|| code.to_owned(), |it| format!("{code}_{it}"))
    }
}

impl From<String> for Cause {
    fn from(code: String) -> Self {
        let numbered = code.rsplit_once('_');
        let numbered = numbered.and_then(|(name, number)| Some((name, number.parse().ok()?)));
        let (name, number) = numbered.unwrap_or((code.as_str(), 0));
        let mut all = Self::all(number).into_iter();
        all.find(|it| it.describe().code == name)
            .unwrap_or_default()
    }
}

/// A cause, and the nodes that see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CauseRow {
    /// The cause.
    #[cfg_attr(test, schemars(with = "String"))]
    pub code: Cause,
    /// The cause in words, for readers that do not know the code.
    pub message: String,
    /// The nodes, by name.
    pub nodes: Vec<String>,
}

impl CauseRow {
    /// One row for each cause that nodes have `seen`. The most common comes first.
    pub fn group<'a>(seen: impl IntoIterator<Item = (&'a str, Cause)>) -> Vec<Self> {
        let mut by_cause: BTreeMap<Cause, BTreeSet<&str>> = BTreeMap::new();
        for (node, cause) in seen {
            by_cause.entry(cause).or_default().insert(node);
        }
        let mut rows = Vec::from_iter(by_cause.into_iter().map(|(code, nodes)| Self {
            code,
            message: code.to_string(),
            nodes: nodes.into_iter().map(str::to_owned).collect(),
        }));
        rows.sort_by_key(|it| Reverse(it.nodes.len()));
        rows
    }

    /// Such as `connection refused (from n1, n2), connect timeout (from n3)`.
    pub fn summary(rows: &[Self]) -> String {
        Vec::from_iter(rows.iter().map(Self::to_string)).join(", ")
    }

    /// `text`, followed by the [`Self::summary`] of `rows` if there are any.
    pub fn explain(text: &str, rows: &[Self]) -> String {
        if rows.is_empty() {
            return text.to_owned();
        }
        format!("{text}: {}", Self::summary(rows))
    }
}

impl fmt::Display for CauseRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (named, others) = self.nodes.split_at(self.nodes.len().min(NAMED_NODES_MAX));
        write!(f, "{} (from {}", self.message, named.join(", "))?;
        match others.len() {
            0 => f.write_str(")"),
            others => write!(f, " and {others} more)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cause_has_its_own_code_and_words_and_survives_json() {
        let all = Cause::all(503);
        for cause in all {
            let json = serde_json::to_string(&cause).unwrap();
            assert_eq!(serde_json::from_str::<Cause>(&json).unwrap(), cause);
        }
        assert_eq!(
            BTreeSet::from(all.map(|it| it.to_string())).len(),
            all.len()
        );
        assert_eq!(String::from(Cause::Status(503)), "status_503");
        assert_eq!(Cause::Status(503).to_string(), "status 503");
    }

    #[test]
    fn the_code_of_a_later_version_does_not_spoil_a_report() {
        for code in ["", "later", "later_7", "status_70000"] {
            assert_eq!(Cause::from(code.to_owned()), Cause::Other, "{code}");
        }
    }

    #[test]
    fn operators_can_look_up_every_cause() {
        let page = include_str!("../../../../docs/operate/troubleshooting.md");
        for cause in Cause::all(0).into_iter().filter(|it| *it != Cause::Other) {
            let Description { code, text, .. } = cause.describe();
            let has_row = |line: &str| line.contains(text) && line.contains(&format!("`{code}"));
            assert!(page.lines().any(has_row), "the manual lacks {cause:?}");
        }
    }

    #[test]
    fn the_most_common_cause_comes_first_and_names_few_nodes() {
        let timeouts = ["n5", "n4", "n3", "n2", "n2"].map(|it| (it, Cause::ConnectTimeout));
        let rows = CauseRow::group(
            timeouts
                .into_iter()
                .chain([("n1", Cause::ConnectionRefused)]),
        );
        assert_eq!(
            CauseRow::explain("down", &rows),
            "down: connect timeout (from n2, n3, n4 and 1 more), connection refused (from n1)"
        );
        assert_eq!(CauseRow::explain("down", &[]), "down");
    }
}
