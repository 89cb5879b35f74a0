//! The results of a staged node's own checks of a config change.

use serde::{Deserialize, Serialize};

/// What a node has found out about a version without waiting for traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeChecks {
    /// Whether every check has ended. A failure is listed as soon as it is final.
    pub is_finished: bool,
    /// The listeners that are open.
    pub listeners: u32,
    /// The server names that get a valid certificate.
    pub names: u32,
    /// The endpoints, and groups of endpoints, that accept a connection.
    pub endpoints: u32,
    /// The login providers, key servers, authorization services and collectors that work.
    pub providers: u32,
    /// The first things that the version has broken.
    pub failed: Vec<CheckFinding>,
    /// The first things that could not be checked, or whose failure is not the version's.
    pub unverified: Vec<CheckFinding>,
    /// How many of those there are.
    pub unverified_count: u32,
}

/// A check that did not pass.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckFinding {
    /// The listener's name, if the check is of a listener or its certificates.
    pub listener: Option<String>,
    /// The cluster as `namespace/name`, if the check is of its endpoints.
    pub cluster: Option<String>,
    /// What was checked, and the result.
    pub message: String,
}

impl ChangeChecks {
    /// A phrase for each kind of check that passed, and one for what remains unverified.
    pub fn phrases(&self) -> Vec<String> {
        let passed = [
            (self.listeners, "listener is", "listeners are", "open"),
            (self.names, "name gets", "names get", "a valid certificate"),
            (
                self.endpoints,
                "endpoint accepts",
                "endpoints accept",
                "connections",
            ),
            (
                self.providers,
                "provider responds",
                "providers respond",
                "as expected",
            ),
        ];
        let passed = passed
            .into_iter()
            .filter_map(|(count, one, many, rest)| match count {
                0 => None,
                1 => Some(format!("1 {one} {rest}")),
                _ => Some(format!("{count} {many} {rest}")),
            });
        let unverified = self
            .unverified
            .first()
            .map(|first| match self.unverified_count {
                0 | 1 => format!("not verified: {}", first.message),
                count => format!("not verified: {} (and {} more)", first.message, count - 1),
            });
        passed.chain(unverified).collect()
    }
}
