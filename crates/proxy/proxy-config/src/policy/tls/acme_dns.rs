//! The settings of the DNS-01 challenge (RFC 8555, 8.4), which only the leader uses.

use std::net::SocketAddr;
use std::time::Duration;

use model::HostPort;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::validation::Validator;
use crate::value::dns_name::is_name;
use crate::value::secret::{SecretValueRef, SecretValueSource};
use crate::value::units::Time;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const WAIT_MAX: Duration = Duration::from_secs(3600);
const RESOLVERS_MAX: usize = 3;

/// How the mesh publishes the TXT records of DNS-01 challenges.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AcmeDnsSpec {
    /// Sends dynamic updates to a name server.
    ///
    /// Default: none; set either this or `use_command`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rfc2136: Option<Rfc2136Spec>,
    /// Runs the program that each server names in its own `--acme-dns-command`.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub use_command: bool,
    /// Only these domains and the names below them use DNS-01. Others use `challenges`.
    ///
    /// Default: all domains.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domains: Option<Vec<String>>,
    /// Up to three resolvers, as `IP:PORT`, that see the same zones as the CA.
    ///
    /// Default: the node's resolvers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resolvers: Vec<String>,
    /// How long to wait until all authoritative servers have the record. `0s` skips the check.
    ///
    /// Default: `2m`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub propagation_timeout: Option<Time>,
    /// A further wait after that check, for servers that it cannot see, as with anycast.
    ///
    /// Default: `0s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub propagation_delay: Option<Time>,
}

/// A name server that accepts dynamic updates (RFC 2136) with a TSIG key (RFC 8945).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rfc2136Spec {
    /// The primary server, as `HOST:PORT`. Updates use TCP.
    pub server: String,
    /// The name by which the server knows the key.
    pub key_name: String,
    /// The key, in base64 as in the server's config. Agents do not receive it.
    pub key: SecretValueRef,
    /// The key's algorithm.
    ///
    /// Default: `hmac-sha256`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub algorithm: Option<TsigAlgorithm>,
}

/// The algorithm of a TSIG key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub enum TsigAlgorithm {
    /// HMAC with SHA-256.
    #[default]
    #[serde(rename = "hmac-sha256")]
    Sha256,
    /// HMAC with SHA-384.
    #[serde(rename = "hmac-sha384")]
    Sha384,
    /// HMAC with SHA-512.
    #[serde(rename = "hmac-sha512")]
    Sha512,
}

/// The effective DNS-01 settings of a listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeDns {
    /// The settings as they were written.
    pub spec: AcmeDnsSpec,
    /// The value that `rfc2136.key` refers to.
    pub key: Option<SecretValueSource>,
}

impl AcmeDnsSpec {
    /// Whether DNS-01 validates `host`, which is in lower case and may be a wildcard.
    pub fn covers(&self, host: &str) -> bool {
        let contains_host = |domain: &String| {
            let rest = host.strip_suffix(&without_root(domain).to_ascii_lowercase());
            rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        (self.domains.as_ref()).is_none_or(|domains| domains.iter().any(contains_host))
    }

    /// The addresses in `resolvers`.
    pub fn resolver_addresses(&self) -> Vec<SocketAddr> {
        self.resolvers
            .iter()
            .filter_map(|it| it.parse().ok())
            .collect()
    }

    /// The effective `propagation_timeout`; `None` if the check is skipped.
    pub fn timeout(&self) -> Option<Duration> {
        self.propagation_timeout
            .map_or(Some(DEFAULT_TIMEOUT), Time::as_limit)
    }

    pub(crate) fn validate(&self, at: Validator<'_>) {
        let is_domain = |text: &String| is_name(text);
        at.reject_if(
            self.rfc2136.is_some() == self.use_command,
            "exactly one way to publish records is required; set either `rfc2136` or \
             `use_command: true`",
        );
        if let Some(update) = &self.rfc2136 {
            at.field("rfc2136").field("server").reject_if(
                !update
                    .server
                    .parse::<HostPort>()
                    .is_ok_and(|it| it.port() != 0),
                "invalid address; write HOST:PORT, such as ns1.example.com:53",
            );
            at.field("rfc2136").field("key_name").reject_if(
                !is_domain(&update.key_name),
                "invalid key name; copy it from the name server's config",
            );
        }
        at.field("domains").reject_if(
            self.domains
                .as_ref()
                .is_some_and(|it| it.is_empty() || !it.iter().all(is_domain)),
            "expected DNS names; list names such as example.com, without `*`, or remove the field",
        );
        at.field("resolvers").reject_if(
            self.resolver_addresses().len().min(RESOLVERS_MAX) < self.resolvers.len(),
            "expected up to 3 addresses; write each as IP:PORT, such as 192.0.2.1:53",
        );
        for (field, time) in [
            ("propagation_timeout", self.propagation_timeout),
            ("propagation_delay", self.propagation_delay),
        ] {
            at.field(field).reject_if(
                time.is_some_and(|time| time.0 > WAIT_MAX),
                "the wait is too long; use at most 1h",
            );
        }
    }
}

fn without_root(name: &str) -> &str {
    name.strip_suffix('.').unwrap_or(name)
}
