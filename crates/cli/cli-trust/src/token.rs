//! `skein token`: creates, lists and revokes the tokens that admit nodes and logins.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use cli_base::client::options::{duration, label};
use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::token_source::{self, PREFIX};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, Report, StyledReport, TextWriter};
use control_api::identity::{
    CreateFleetTokenRequest, CreateTokenRequest, ListTokensRequest, RevokeTokenRequest, TokenInfo,
    TokenState,
};
use mesh_identity::Role;
use serde::Serialize;

use super::{fields, service};

/// Create, list and revoke tokens for `join` and `login`
#[derive(Debug, clap::Subcommand)]
pub enum TokenCommand {
    Create(Remote<Create>),
    List(Remote<List>),
    Revoke(Remote<Revoke>),
}

impl TokenCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Create(command) => command.run(),
            Self::List(command) => command.run(),
            Self::Revoke(command) => command.run(),
        }
    }
}

/// Create a token and print it
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein token create --role server
  skein token create --role agent --uses 20 --label tier=edge --label zone=west
  skein token create --role admin --ttl 10m --data-dir /var/lib/skein

The token is shown only once. Until it expires or is used up, it gives its holder the role.")]
pub struct Create {
    /// Role of the nodes or logins that use the token
    #[arg(long, ignore_case = true)]
    role: RoleFlag,
    /// Time until the token expires
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = lifetime)]
    ttl: Duration,
    /// How many nodes or logins may use the token; 0 is unlimited
    #[arg(long, value_name = "N", default_value_t = 1)]
    uses: u32,
    /// Label of the nodes that join with the token; repeatable
    #[arg(long = "label", value_name = "K=V", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Let a node take the name of one that is down and has the same role and labels
    #[arg(long)]
    replace: bool,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum RoleFlag {
    /// A node that holds a copy of the store
    Server,
    /// A node that runs only gossip and the proxy
    Agent,
    /// A login with full access
    Admin,
    /// A login with read access
    Viewer,
    /// A login that sees metrics and status, but no keys or config
    Monitor,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        ttl if ttl.as_secs() == 0 => Err("expected at least 1s".to_owned()),
        ttl => Ok(ttl),
    }
}

impl MeshCommand for Create {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let role = match self.role {
            RoleFlag::Server => Role::Server,
            RoleFlag::Agent => Role::Agent,
            RoleFlag::Admin => Role::Admin,
            RoleFlag::Viewer => Role::Viewer,
            RoleFlag::Monitor => Role::Monitor,
        };
        let request = CreateTokenRequest {
            role: role.to_api(),
            ttl_seconds: self.ttl.as_secs(),
            uses: self.uses,
            labels: self.labels.into_iter().collect(),
        };
        let created = if self.replace {
            let request = CreateFleetTokenRequest {
                token: Some(request),
                replace: true,
            };
            service::write_fleet(session, async |mut it| {
                it.create_token(request.clone()).await
            })
            .await?
        } else {
            service::write(session, async |mut it| {
                it.create_token(request.clone()).await
            })
            .await?
        };
        output.show(&CreateReport {
            token: created.token,
            entry: created.info.unwrap_or_default().into(),
        })
    }
}

/// List tokens, without their secrets
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein token list
  skein token list -o json")]
pub struct List {}

impl MeshCommand for List {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let listed = service::read(session, async |mut client| {
            client.list_tokens(ListTokensRequest {}).await
        });
        let tokens = listed.await?.tokens.into_iter().map(Entry::from).collect();
        output.show(&ListReport { tokens })
    }
}

/// Revoke a token, so that it can no longer be used
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein token revoke 5f0c2a9be1d34470
  skein token revoke skein1_…

Nodes and logins that already used the token keep their access: see `skein identity list`.")]
pub struct Revoke {
    /// The id from `skein token list`, or the token itself
    #[arg(value_name = "ID|TOKEN")]
    token: String,
}

impl MeshCommand for Revoke {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let id = if self.token.contains(PREFIX) {
            token_source::parse(&self.token)?.id.to_string()
        } else {
            self.token
        };
        let request = RevokeTokenRequest { id };
        let revoked = service::write(session, async |mut client| {
            client.revoke_token(request.clone()).await
        });
        let revoked = revoked.await?.info.unwrap_or_default();
        output.show(&RevokeReport(revoked.into()))
    }
}

#[derive(Debug, Serialize)]
struct Entry {
    id: String,
    role: &'static str,
    state: &'static str,
    labels: BTreeMap<String, String>,
    /// 0 is unlimited.
    uses: u32,
    used: u32,
    created_unix: u64,
    expires_unix: u64,
}

impl From<TokenInfo> for Entry {
    fn from(info: TokenInfo) -> Self {
        Self {
            role: fields::role_name(info.role),
            state: match info.state() {
                TokenState::Active => "active",
                TokenState::Used => "used",
                TokenState::Expired => "expired",
                TokenState::Revoked => "revoked",
                TokenState::Unspecified => "unknown",
            },
            id: info.id,
            labels: info.labels.into_iter().collect(),
            uses: info.uses,
            used: info.used,
            created_unix: info.created_at,
            expires_unix: info.expires_at,
        }
    }
}

#[derive(Serialize)]
struct CreateReport {
    token: String,
    #[serde(flatten)]
    entry: Entry,
}

impl Report for CreateReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "{}", self.token)
    }
}

#[derive(Debug, Serialize)]
struct ListReport {
    tokens: Vec<Entry>,
}

impl StyledReport for ListReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["ID", "ROLE", "STATE", "USED", "EXPIRES", "LABELS"]);
        for token in &self.tokens {
            table.row([
                token.id.clone(),
                token.role.to_owned(),
                token.state.to_owned(),
                match token.uses {
                    0 => format!("{}/unlimited", token.used),
                    uses => format!("{}/{uses}", token.used),
                },
                fields::relative_time(token.expires_unix),
                fields::labels(&token.labels),
            ]);
        }
        table.write(out)
    }
}

#[derive(Debug, Serialize)]
struct RevokeReport(Entry);

impl Report for RevokeReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "revoked {} token {}", self.0.role, self.0.id)
    }
}
