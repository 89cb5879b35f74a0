//! `skein user`: manages users, their passwords and their roles.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use cli_base::client::options::read_password;
use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use serde::Serialize;
use store_api::authpb::UserAddOptions;
use store_api::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};

use crate::auth::report::{ChangeReport, NameList};

/// Manage users
#[derive(Debug, clap::Subcommand)]
pub enum UserCommand {
    Add(Remote<Add>),
    List(Remote<List>),
    Get(Remote<Get>),
    Delete(Remote<Delete>),
    Passwd(Remote<Passwd>),
    GrantRole(Remote<GrantRole>),
    RevokeRole(Remote<RevokeRole>),
}

impl UserCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Add(command) => command.run(),
            Self::List(command) => command.run(),
            Self::Get(command) => command.run(),
            Self::Delete(command) => command.run(),
            Self::Passwd(command) => command.run(),
            Self::GrantRole(command) => command.run(),
            Self::RevokeRole(command) => command.run(),
        }
    }
}

/// Create a user with no roles
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein user add ann --new-password-file ann.password
  pwgen 20 1 | tee ann.password | skein user add ann --new-password-file -")]
pub struct Add {
    /// User name
    name: String,
    #[command(flatten)]
    password: NewPassword,
    /// Create a user without a password, who can authenticate only by client certificate
    #[arg(long, conflicts_with_all = ["new_password", "new_password_file"])]
    no_password: bool,
}

/// Change a user's password and invalidate its tokens
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein user passwd ann --new-password-file ann.password")]
pub struct Passwd {
    /// User name
    name: String,
    #[command(flatten)]
    password: NewPassword,
}

/// The options that supply a new password.
#[derive(Debug, clap::Args)]
struct NewPassword {
    /// New password; visible to other local users when given here
    #[arg(long, value_name = "TEXT", conflicts_with = "new_password_file")]
    new_password: Option<String>,
    /// Read the new password from the first line of FILE (`-` for standard input)
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
}

/// List users
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein user list")]
pub struct List {}

/// Show the roles of a user
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein user get ann")]
pub struct Get {
    /// User name
    name: String,
}

/// Delete a user and invalidate its tokens
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein user delete ann")]
pub struct Delete {
    /// User name
    name: String,
}

/// Grant a role to a user
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein user grant-role ann shop
  skein user grant-role bob root       # grants every permission")]
pub struct GrantRole {
    /// User name
    name: String,
    /// Role name; `root` has every permission
    role: String,
}

/// Revoke a role from a user, cancelling watches that depend on it
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein user revoke-role ann shop")]
pub struct RevokeRole {
    /// User name
    name: String,
    /// Role name
    role: String,
}

impl NewPassword {
    fn read(self) -> Result<String, CommandError> {
        match (self.new_password, self.new_password_file) {
            (Some(password), _) => Ok(password),
            (None, Some(file)) => read_password(&file),
            (None, None) => Err(CommandError::usage(
                "no new password given; use --new-password-file (`-` for standard input)",
            )),
        }
    }
}

impl MeshCommand for Add {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let password = match self.no_password {
            true => String::new(),
            false => self.password.read()?,
        };
        let request = AuthUserAddRequest {
            name: self.name.clone(),
            password,
            options: Some(UserAddOptions {
                no_password: self.no_password,
            }),
            ..Default::default()
        };
        session.store().user_add(request).await?;
        output.show(&done("added", &self.name))
    }
}

impl MeshCommand for Passwd {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let request = AuthUserChangePasswordRequest {
            name: self.name.clone(),
            password: self.password.read()?,
            ..Default::default()
        };
        session.store().user_change_password(request).await?;
        output.show(&done("password changed", &self.name))
    }
}

impl MeshCommand for List {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let users = session.store().user_list(AuthUserListRequest {}).await?;
        output.show(&NameList::users(users.users))
    }
}

impl MeshCommand for Get {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let name = self.name;
        let request = AuthUserGetRequest { name: name.clone() };
        let user = session.store().user_get(request).await?;
        output.show(&UserReport {
            user: name,
            roles: user.roles,
        })
    }
}

impl MeshCommand for Delete {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let name = self.name.clone();
        let request = AuthUserDeleteRequest { name };
        session.store().user_delete(request).await?;
        output.show(&done("deleted", &self.name))
    }
}

impl MeshCommand for GrantRole {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let request = AuthUserGrantRoleRequest {
            user: self.name.clone(),
            role: self.role.clone(),
        };
        session.store().user_grant_role(request).await?;
        output.show(&ChangeReport {
            role: Some(&self.role),
            ..done("granted", &self.name)
        })
    }
}

impl MeshCommand for RevokeRole {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let request = AuthUserRevokeRoleRequest {
            name: self.name.clone(),
            role: self.role.clone(),
        };
        session.store().user_revoke_role(request).await?;
        output.show(&ChangeReport {
            role: Some(&self.role),
            ..done("revoked", &self.name)
        })
    }
}

fn done<'a>(done: &'static str, user: &'a str) -> ChangeReport<'a> {
    ChangeReport {
        done,
        user: Some(user),
        role: None,
    }
}

#[derive(Debug, Serialize)]
struct UserReport {
    user: String,
    roles: Vec<String>,
}

impl Report for UserReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let roles = match self.roles.is_empty() {
            true => "none".to_owned(),
            false => self.roles.join(", "),
        };
        writeln!(out, "user {}, roles: {roles}", self.user)
    }
}
