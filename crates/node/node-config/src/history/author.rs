//! The author of a config change.

use std::fmt;

use node_trust::identity::verifier::MeshCaller;
use rpc::CommonName;
use serde::{Deserialize, Serialize};
use store_mvcc::Caller;
use tonic::Extensions;

/// A longer name is truncated to this many characters.
const NAME_CHARS_MAX: usize = 128;

/// The author of a config change. The default is an unknown one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// Empty if it is unknown. It has no control characters.
    pub name: String,
    /// The name was authenticated, rather than claimed by the client.
    pub verified: bool,
    /// The etcd user whose permissions the change had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

impl Author {
    /// The author of a call: its login, its etcd user or the name in its certificate. `claimed`
    /// counts only if it has none of them.
    pub fn of(call: &Extensions, claimed: &str) -> Self {
        let login = Self::login(call);
        let user = match call.get::<Caller>() {
            Some(Caller::User { name, .. }) => Some(name.as_str()),
            _ => None,
        };
        let certified = call.get::<CommonName>().map(|name| &*name.0);
        let authenticated = login.or(user).or(certified);
        let name = authenticated.unwrap_or(claimed).chars();
        let name = name.filter(|it| !it.is_control()).take(NAME_CHARS_MAX);
        Self {
            name: name.collect(),
            verified: authenticated.is_some(),
            user: user.map(str::to_owned),
        }
    }

    pub(crate) fn login(call: &Extensions) -> Option<&str> {
        call.get::<MeshCaller>().map(|it| it.record.name.as_str())
    }

    /// Skein itself, as in an automatic revert.
    pub fn skein() -> Self {
        Self {
            name: "skein".to_owned(),
            verified: true,
            user: None,
        }
    }
}

impl fmt::Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.name.as_str(), self.verified) {
            ("", _) => f.write_str("an anonymous client"),
            (name, true) => f.write_str(name),
            (name, false) => write!(f, "{name} (unverified)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claimed_name_counts_only_without_authentication() {
        let mut call = Extensions::new();
        let author = |call: &Extensions| Author::of(call, "eve@\u{1b}pc\n").to_string();
        assert_eq!(author(&call), "eve@pc (unverified)");
        call.insert(CommonName("ci".into()));
        assert_eq!(author(&call), "ci");
        call.insert(Caller::certified("ada"));
        assert_eq!(author(&call), "ada");
        let long = Author::of(&Extensions::new(), &"ä".repeat(1_000));
        assert_eq!(long.name.chars().count(), NAME_CHARS_MAX);
    }
}
