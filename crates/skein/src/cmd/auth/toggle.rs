//! `skein auth`: enables, disables and shows authentication.

use std::io::{self, Write};

use serde::Serialize;
use store_api::etcdserverpb::{AuthDisableRequest, AuthEnableRequest, AuthStatusRequest};

use crate::client::session::{MeshCommand, Session};
use crate::error::CommandError;
use crate::output::{Output, Report};

/// The options of `skein auth enable`.
#[derive(Debug, clap::Args)]
pub(crate) struct Enable {}

/// The options of `skein auth disable`.
#[derive(Debug, clap::Args)]
pub(crate) struct Disable {}

/// The options of `skein auth status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Status {}

impl MeshCommand for Enable {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        session.store().auth_enable(AuthEnableRequest {}).await?;
        output.show(&ToggleReport { enabled: true })
    }
}

impl MeshCommand for Disable {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        session.store().auth_disable(AuthDisableRequest {}).await?;
        output.show(&ToggleReport { enabled: false })
    }
}

impl MeshCommand for Status {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let status = session.store().auth_status(AuthStatusRequest {}).await?;
        output.show(&StatusReport {
            enabled: status.enabled,
            auth_revision: status.auth_revision,
        })
    }
}

fn state_label(enabled: bool) -> &'static str {
    if enabled { "enabled" } else { "disabled" }
}

#[derive(Debug, Serialize)]
struct ToggleReport {
    enabled: bool,
}

impl Report for ToggleReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "auth is {}", state_label(self.enabled))
    }
}

#[derive(Debug, Serialize)]
struct StatusReport {
    enabled: bool,
    auth_revision: u64,
}

impl Report for StatusReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let (state, revision) = (state_label(self.enabled), self.auth_revision);
        writeln!(out, "auth is {state}, auth revision {revision}")
    }
}

/// The result of a change to a user or a role.
#[derive(Debug, Serialize)]
pub(crate) struct ChangeReport<'a> {
    /// The action, such as "added" or "deleted".
    pub(crate) done: &'static str,
    /// The affected user, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<&'a str>,
    /// The affected role, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) role: Option<&'a str>,
}

impl Report for ChangeReport<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let user = self.user.map(|user| format!("user {user}"));
        let role = self.role.map(|role| format!("role {role}"));
        let both: Vec<String> = user.into_iter().chain(role).collect();
        writeln!(out, "{}: {}", both.join(", "), self.done)
    }
}

/// A list of users or roles, printed one per line.
#[derive(Debug, Serialize)]
pub(crate) struct NameList {
    /// The sorted names, for text output.
    #[serde(skip)]
    pub(crate) names: Vec<String>,
    /// Set in a list of users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) users: Option<Vec<String>>,
    /// Set in a list of roles.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) roles: Option<Vec<String>>,
}

impl NameList {
    /// A list of users.
    pub(crate) fn users(names: Vec<String>) -> Self {
        Self {
            users: Some(names.clone()),
            roles: None,
            names,
        }
    }

    /// A list of roles.
    pub(crate) fn roles(names: Vec<String>) -> Self {
        Self {
            users: None,
            roles: Some(names.clone()),
            names,
        }
    }
}

impl Report for NameList {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        self.names
            .iter()
            .try_for_each(|name| writeln!(out, "{name}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::rendered;

    #[test]
    fn reports_render_as_text_and_json() {
        let done = ChangeReport {
            done: "granted",
            user: Some("ann"),
            role: Some("shop"),
        };
        let (text, value) = rendered(&done);
        assert_eq!(text, "user ann, role shop: granted\n");
        assert_eq!(
            value,
            json!({"done": "granted", "user": "ann", "role": "shop"})
        );
        let (text, value) = rendered(&NameList::users(vec!["ann".into(), "bob".into()]));
        assert_eq!(text, "ann\nbob\n");
        assert_eq!(value, json!({"users": ["ann", "bob"]}));
        let report = StatusReport {
            enabled: true,
            auth_revision: 7,
        };
        let (text, value) = rendered(&report);
        assert_eq!(text, "auth is enabled, auth revision 7\n");
        assert_eq!(value, json!({"enabled": true, "auth_revision": 7}));
    }
}
