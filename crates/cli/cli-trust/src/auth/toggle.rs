//! `skein auth`: enables, disables and shows authentication.

use std::io::{self, Write};
use std::process::ExitCode;

use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use serde::Serialize;
use store_api::etcdserverpb::{AuthDisableRequest, AuthEnableRequest, AuthStatusRequest};

/// Enable, disable or show authentication
#[derive(Debug, clap::Subcommand)]
pub enum AuthCommand {
    Enable(Remote<Enable>),
    Disable(Remote<Disable>),
    Status(Remote<Status>),
}

impl AuthCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Enable(command) => command.run(),
            Self::Disable(command) => command.run(),
            Self::Status(command) => command.run(),
        }
    }
}

/// Enable authentication
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein user add root --new-password-file root.password
  skein user grant-role root root
  skein auth enable
  export SKEIN_USER=root SKEIN_PASSWORD_FILE=root.password

The user `root` must exist and have the role `root`. To prevent a lockout, a user with that role
must have a password, or --cert must be the certificate of such a user.

Afterwards every command needs a user: --user, SKEIN_USER, or a client certificate (--cert) whose
Common Name is the user name. To reset a lost root password, see `skein recover --help`.")]
pub struct Enable {}

/// Disable authentication
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein auth disable --user root --password-file root.password")]
pub struct Disable {}

/// Show whether authentication is enabled
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein auth status -o json")]
pub struct Status {}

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

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_status_renders_as_text_and_json() {
        let report = StatusReport {
            enabled: true,
            auth_revision: 7,
        };
        let (text, value) = rendered(&report);
        assert_eq!(text, "auth is enabled, auth revision 7\n");
        assert_eq!(value, json!({"enabled": true, "auth_revision": 7}));
    }
}
