//! `skein identity`: lists the servers, agents and logins of a mesh, and revokes logins.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;

use cli_base::client::quorum;
use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::table::Table;
use cli_base::output::{Output, Report, StyledReport, TextWriter};
use control_api::identity::{IdentityInfo, ListIdentitiesRequest, RemoveIdentityRequest, Role};
use serde::Serialize;

use super::{fields, service};

/// List the identities of the mesh, and revoke logins
#[derive(Debug, clap::Subcommand)]
pub enum IdentityCommand {
    List(Remote<List>),
    Revoke(Remote<Revoke>),
}

impl IdentityCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::List(command) => command.run(),
            Self::Revoke(command) => command.run(),
        }
    }
}

/// List the servers, agents, logins and xDS clients that have access
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein identity list
  skein identity list -o json")]
pub struct List {}

impl MeshCommand for List {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let identities = list(session).await?.into_iter().map(Entry::from).collect();
        quorum::note_loss(session, output).await;
        output.show(&ListReport { identities })
    }
}

/// Revoke a login or an xDS identity, which locks it out within seconds
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein identity revoke ann.laptop

To remove a server or an agent, use `skein member remove`.")]
pub struct Revoke {
    /// The login's name or id, from `skein identity list`
    #[arg(value_name = "NAME|ID")]
    login: String,
}

impl MeshCommand for Revoke {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let login = find_login(list(session).await?, &self.login)?;
        remove(session, &login.id).await?;
        output.show(&RevokeReport(login.into()))
    }
}

async fn list(session: &Session) -> Result<Vec<IdentityInfo>, CommandError> {
    let listed = service::read(session, async |mut client| {
        client.list_identities(ListIdentitiesRequest {}).await
    });
    Ok(listed.await?.identities)
}

/// Removes the identity `id` from the mesh.
pub(crate) async fn remove(session: &Session, id: &str) -> Result<(), CommandError> {
    let removed = service::write(session, async |mut client| {
        let request = RemoveIdentityRequest { id: id.to_owned() };
        client.remove_identity(request).await
    });
    removed.await.map(drop)
}

fn find_login(mut all: Vec<IdentityInfo>, wanted: &str) -> Result<IdentityInfo, CommandError> {
    // A login chooses its own name, so a name must not shadow another login's id.
    if all.iter().any(|identity| identity.id == wanted) {
        all.retain(|identity| identity.id == wanted);
    } else {
        all.retain(|identity| identity.name == wanted);
    }
    let is_login = |identity: &IdentityInfo| !matches!(identity.role(), Role::Server | Role::Agent);
    let (mut logins, nodes): (Vec<_>, Vec<_>) = all.into_iter().partition(is_login);
    match (logins.len(), nodes.first()) {
        (1, _) => Ok(logins.remove(0)),
        (0, Some(IdentityInfo { name, .. })) => Err(CommandError::new(
            ErrorKind::Refused,
            format!("`{name}` is a node, not a login; use `skein member remove {name}`"),
        )),
        (0, None) => Err(CommandError::not_found(format!(
            "no login has the name or id `{wanted}`; see `skein identity list`"
        ))),
        (count, _) => {
            let ids: Vec<_> = logins.iter().map(|login| &*login.id).collect();
            Err(CommandError::usage(format!(
                "{count} logins are named `{wanted}`; specify one by its id: {}",
                ids.join(", ")
            )))
        }
    }
}

#[derive(Debug, Serialize)]
struct Entry {
    id: String,
    name: String,
    role: &'static str,
    labels: BTreeMap<String, String>,
    created_unix: u64,
    token_id: Option<String>,
}

impl From<IdentityInfo> for Entry {
    fn from(info: IdentityInfo) -> Self {
        Self {
            role: fields::role_name(info.role),
            id: info.id,
            name: info.name,
            labels: info.labels.into_iter().collect(),
            created_unix: info.created_at,
            token_id: Some(info.token_id).filter(|id| !id.is_empty()),
        }
    }
}

#[derive(Debug, Serialize)]
struct ListReport {
    identities: Vec<Entry>,
}

impl StyledReport for ListReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["NAME", "ID", "ROLE", "CREATED", "TOKEN", "LABELS"]);
        for identity in &self.identities {
            table.row([
                identity.name.clone(),
                identity.id.clone(),
                identity.role.to_owned(),
                fields::relative_time(identity.created_unix),
                identity.token_id.clone().unwrap_or_default(),
                fields::labels(&identity.labels),
            ]);
        }
        table.write(out)
    }
}

#[derive(Debug, Serialize)]
struct RevokeReport(Entry);

impl Report for RevokeReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Entry { role, name, id, .. } = &self.0;
        match *role == fields::role_name(Role::Xds.into()) {
            true => writeln!(out, "revoked xDS identity {name} ({id})"),
            false => writeln!(out, "revoked {role} login {name} ({id})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_found_by_its_id_or_by_an_unambiguous_name() {
        let identity = |id: &str, name: &str, role: Role| IdentityInfo {
            id: id.to_owned(),
            name: name.to_owned(),
            role: role.into(),
            ..IdentityInfo::default()
        };
        let all = vec![
            identity("1", "ann", Role::Admin),
            identity("2", "ann", Role::Viewer),
            identity("3", "1", Role::Viewer),
            identity("4", "bob", Role::Viewer),
            identity("5", "n1", Role::Agent),
        ];
        let find = |wanted| {
            let found = find_login(all.clone(), wanted);
            found.map(|login| login.id).map_err(|error| error.kind)
        };
        assert_eq!(find("1"), Ok("1".to_owned()));
        assert_eq!(find("bob"), Ok("4".to_owned()));
        assert_eq!(find("ann"), Err(ErrorKind::Usage));
        assert_eq!(find("n1"), Err(ErrorKind::Refused));
        assert_eq!(find("eve"), Err(ErrorKind::NotFound));
    }
}
