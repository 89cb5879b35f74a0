//! `skein role`: manages roles and their permissions on key ranges.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;

use bytes::Bytes;
use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, StyledReport, TextWriter, escape};
use serde::Serialize;
use store_api::authpb::Permission;
use store_api::authpb::permission::Type;
use store_api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest,
};
use store_client::prefix_end;

use crate::auth::report::{ChangeReport, NameList};

/// Manage roles and their permissions
#[derive(Debug, clap::Subcommand)]
pub enum RoleCommand {
    Add(Remote<Add>),
    List(Remote<List>),
    Get(Remote<Get>),
    Delete(Remote<Delete>),
    GrantPermission(Remote<GrantPermission>),
    RevokePermission(Remote<RevokePermission>),
}

impl RoleCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Add(command) => command.run(),
            Self::List(command) => command.run(),
            Self::Get(command) => command.run(),
            Self::Delete(command) => command.run(),
            Self::GrantPermission(command) => command.run(),
            Self::RevokePermission(command) => command.run(),
        }
    }
}

/// Create a role with no permissions
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein role add shop")]
pub struct Add {
    /// Role name
    name: String,
}

/// List roles
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein role list")]
pub struct List {}

/// Show the permissions of a role
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein role get shop -o json")]
pub struct Get {
    /// Role name
    name: String,
}

/// Delete a role and revoke it from all users
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein role delete shop")]
pub struct Delete {
    /// Role name
    name: String,
}

/// Grant a role read or write access to a key or range
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein role grant-permission shop readwrite shop/ --prefix
  skein role grant-permission ops readwrite /skein/config/ --prefix   # needed for `skein apply`
  skein role grant-permission audit read '' --prefix                  # all keys")]
pub struct GrantPermission {
    /// Role name
    name: String,
    /// Access to grant
    #[arg(value_enum)]
    access: Access,
    #[command(flatten)]
    keys: Keys,
}

/// Revoke a permission; specify the range exactly as it was granted
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein role revoke-permission shop shop/ --prefix")]
pub struct RevokePermission {
    /// Role name
    name: String,
    #[command(flatten)]
    keys: Keys,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum Access {
    Read,
    Write,
    Readwrite,
}

/// A range of keys.
#[derive(Debug, clap::Args)]
struct Keys {
    /// Key, or start of the range (`''` with --prefix matches every key)
    key: OsString,
    /// Match all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Match all keys greater than or equal to KEY
    #[arg(long, conflicts_with = "prefix")]
    from_key: bool,
    /// Match the keys up to this one, exclusive
    #[arg(long, value_name = "KEY", conflicts_with_all = ["prefix", "from_key"])]
    range_end: Option<OsString>,
}

impl Keys {
    /// Returns etcd's `key` and `range_end`.
    fn to_etcd(&self) -> (Bytes, Bytes) {
        let least = Bytes::from_static(b"\0");
        let key = Bytes::from(self.key.clone().into_vec());
        match &self.range_end {
            _ if self.prefix && key.is_empty() => (least.clone(), least),
            _ if self.prefix => (key.clone(), prefix_end(&key)),
            _ if self.from_key && key.is_empty() => (least.clone(), least),
            _ if self.from_key => (key, least),
            Some(end) => (key, Bytes::from(end.clone().into_vec())),
            None => (key, Bytes::new()),
        }
    }
}

impl MeshCommand for Add {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let name = self.name.clone();
        session
            .store()
            .role_add(AuthRoleAddRequest { name })
            .await?;
        output.show(&done("added", &self.name))
    }
}

impl MeshCommand for List {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let roles = session.store().role_list(AuthRoleListRequest {}).await?;
        output.show(&NameList::roles(roles.roles))
    }
}

impl MeshCommand for Get {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let role = self.name.clone();
        let found = session
            .store()
            .role_get(AuthRoleGetRequest { role })
            .await?;
        output.show(&RoleReport {
            role: self.name,
            permissions: found.perm.iter().map(PermissionLine::new).collect(),
        })
    }
}

impl MeshCommand for Delete {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let role = self.name.clone();
        let request = AuthRoleDeleteRequest { role };
        session.store().role_delete(request).await?;
        output.show(&done("deleted", &self.name))
    }
}

impl MeshCommand for GrantPermission {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (key, range_end) = self.keys.to_etcd();
        let kind = match self.access {
            Access::Read => Type::Read,
            Access::Write => Type::Write,
            Access::Readwrite => Type::Readwrite,
        };
        let request = AuthRoleGrantPermissionRequest {
            name: self.name.clone(),
            perm: Some(Permission {
                perm_type: kind.into(),
                key,
                range_end,
            }),
        };
        session.store().role_grant_permission(request).await?;
        output.show(&done("permission granted", &self.name))
    }
}

impl MeshCommand for RevokePermission {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (key, range_end) = self.keys.to_etcd();
        let request = AuthRoleRevokePermissionRequest {
            role: self.name.clone(),
            key,
            range_end,
        };
        session.store().role_revoke_permission(request).await?;
        output.show(&done("permission revoked", &self.name))
    }
}

fn done<'a>(done: &'static str, role: &'a str) -> ChangeReport<'a> {
    ChangeReport {
        done,
        user: None,
        role: Some(role),
    }
}

#[derive(Debug, Serialize)]
struct RoleReport {
    role: String,
    permissions: Vec<PermissionLine>,
}

#[derive(Debug, Serialize)]
struct PermissionLine {
    access: Option<Access>,
    key: Option<String>,
    key_base64: String,
    range_end: Option<String>,
    /// `None` for a single key; empty for an unbounded range.
    range_end_base64: Option<String>,
    #[serde(skip)]
    shown: [String; 2],
}

impl PermissionLine {
    fn new(permission: &Permission) -> Self {
        let (key, end) = (&permission.key, &permission.range_end);
        let (range_end, shown) = match &end[..] {
            [] => (None, "itself".to_owned()),
            [0] => (Some(&[][..]), "the last key".to_owned()),
            end => (Some(end), format!("before {}", escape::line(end))),
        };
        Self {
            access: match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => Some(Access::Read),
                Ok(Type::Write) => Some(Access::Write),
                Ok(Type::Readwrite) => Some(Access::Readwrite),
                Err(_) => None,
            },
            key: escape::text(key),
            key_base64: escape::base64(key),
            range_end: range_end.and_then(escape::text),
            range_end_base64: range_end.map(escape::base64),
            shown: [escape::line(key), shown],
        }
    }
}

impl StyledReport for RoleReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["ACCESS", "FROM", "UP TO"]);
        for line in &self.permissions {
            let access = match line.access {
                Some(Access::Read) => "read",
                Some(Access::Write) => "write",
                Some(Access::Readwrite) => "readwrite",
                None => "?",
            };
            let [key, end] = line.shown.clone();
            table.row([access.to_owned(), key, end]);
        }
        table.write(out)
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use serde_json::json;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        keys: Keys,
    }

    fn keys(arguments: &[&str]) -> (Bytes, Bytes) {
        let line = [&["skein"], arguments].concat();
        let line = <Line as clap::Parser>::try_parse_from(line).expect("parses");
        line.keys.to_etcd()
    }

    #[test]
    fn ranges_use_the_etcd_encoding() {
        for (arguments, key, end) in [
            (&["a"][..], "a", ""),
            (&["a/", "--prefix"], "a/", "a0"),
            (&["", "--prefix"], "\0", "\0"),
            (&["a", "--from-key"], "a", "\0"),
            (&["a", "--range-end", "c"], "a", "c"),
        ] {
            let (found, found_end) = keys(arguments);
            assert_eq!(
                (&found[..], &found_end[..]),
                (key.as_bytes(), end.as_bytes())
            );
        }
    }

    #[test]
    fn permissions_render_as_text_and_json() {
        let permission = |kind: Type, key: &'static str, end: &'static str| Permission {
            perm_type: kind.into(),
            key: key.into(),
            range_end: end.into(),
        };
        let lines = [
            permission(Type::Read, "a", ""),
            permission(Type::Readwrite, "b/", "b0"),
            permission(Type::Write, "c", "\0"),
        ];
        let report = RoleReport {
            role: "shop".to_owned(),
            permissions: lines.iter().map(PermissionLine::new).collect(),
        };
        let (text, value) = rendered(&report);
        let expected = "\
ACCESS     FROM  UP TO
read       a     itself
readwrite  b/    before b0
write      c     the last key
";
        assert_eq!(text, expected);
        assert_eq!(
            value["permissions"][1],
            json!({
                "access": "readwrite", "key": "b/", "key_base64": "Yi8=",
                "range_end": "b0", "range_end_base64": "YjA=",
            })
        );
        assert_eq!(value["permissions"][0]["range_end_base64"], json!(null));
        assert_eq!(value["permissions"][2]["range_end_base64"], json!(""));
    }
}
