//! Results shared by `skein user` and `skein role`.

use std::io::{self, Write};

use cli_base::output::Report;
use serde::Serialize;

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
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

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
    }
}
