//! `skein login` and `skein logout`: create and delete a context.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use cli_base::client::enrollment::{enroll, unless_resuming};
use cli_base::client::identity::Identity;
use cli_base::client::options::{Options, OutputFlag, duration, variable};
use cli_base::client::server_address::ServerAddress;
use cli_base::client::session::{Session, block_on};
use cli_base::client::token_source::TokenSource;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report};
use mesh_identity::client::{self, Applicant, Enrollment};
use mesh_identity::{CredentialsDir, Token};
use model::NodeName;
use serde::Serialize;
use store_client::identity::{ContextName, Contexts, context_from_environment};

use super::context::Entry;
use super::registry;

/// Log in to a mesh with a token, so that other commands need no flags
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein login skein1_…
  skein login --token-file token --context prod --name ann

The login is stored as a context in ~/.config/skein, and becomes the current one. It renews itself,
and lasts until `skein logout` or `skein identity revoke`.")]
pub struct Login {
    #[command(flatten)]
    pub token: TokenSource,
    /// Name of the context to create [env: SKEIN_CONTEXT] [default: default]
    #[arg(long, value_name = "NAME")]
    context: Option<ContextName>,
    /// Name of the login in `skein identity list` [default: USER.HOST]
    #[arg(long, value_name = "NAME")]
    name: Option<NodeName>,
    /// Client addresses to use instead of the token's, such as a tunnel or a load balancer; remembered
    #[arg(long, value_name = "HOST[:PORT],…", value_delimiter = ',')]
    server: Vec<ServerAddress>,
    /// How long to keep trying the token's servers
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    pub format: OutputFlag,
}

impl Login {
    pub fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        block_on(Box::pin(self.log_in(output)))
    }

    async fn log_in(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (mut token, servers) = (self.token.read()?, ServerAddress::all(&self.server));
        if !servers.is_empty() {
            token.servers.clone_from(&servers);
        }
        let context = self
            .context
            .or(context_from_environment()?)
            .unwrap_or_default();
        let contexts = Contexts::locate()?;
        let dir = contexts.dir(&context);
        let mut enrollment = Enrollment::new(token.clone(), self.timeout)?;
        let checked = enrollment.check(None, None).await;
        let grant = if dir.is_set_up() {
            Some(checked?)
        } else {
            unless_resuming(checked, &dir)?
        };
        if let Some(role) = grant.map(|grant| grant.role).filter(|role| role.is_node()) {
            return Err(CommandError::usage(format!(
                "this token has the role {role}; use it with `skein join`, or create one with \
                 `skein token create --role admin` or `--role viewer`"
            )));
        }
        if !is_vacant(&dir, &token, self.timeout).await? {
            return Err(CommandError::new(
                ErrorKind::Refused,
                format!(
                    "the context `{context}` already has a login; choose another name with \
                     --context, or run `skein logout --context {context}` first"
                ),
            ));
        }
        if dir.is_set_up() {
            dir.remove()?;
        }
        let applicant = Applicant {
            name: self.name.unwrap_or_else(default_name),
            advertise: None,
            hosts: Vec::new(),
            addresses: None,
            servers,
        };
        let credentials = enroll(&mut enrollment, &dir, applicant).await?;
        contexts.set_current(&context)?;
        output.show(&LoginReport(Entry::new(context, &credentials, true)))
    }
}

/// Whether `dir` has no login, or one that the token's mesh has revoked.
async fn is_vacant(
    dir: &CredentialsDir,
    token: &Token,
    timeout: Duration,
) -> Result<bool, CommandError> {
    let Some(credentials) = dir.load()? else {
        return Ok(true);
    };
    let renewed = client::renew_from(token.servers.clone(), &credentials, timeout).await;
    Ok(matches!(renewed, Err(client::Error::Refused(_))))
}

fn default_name() -> NodeName {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    let host = host.split('.').next().unwrap_or_default();
    let user = variable("USER").map(|user| format!("{}.{host}", user.to_string_lossy()));
    let candidates = [user.as_deref().unwrap_or_default(), host, "login"];
    let name = candidates.iter().find_map(|name| name.parse().ok());
    name.expect("the last candidate is a valid name")
}

#[derive(Debug, Serialize)]
struct LoginReport(Entry);

impl Report for LoginReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Entry {
            context,
            name,
            role,
            trust_domain,
            ..
        } = &self.0;
        writeln!(
            out,
            "logged in to {trust_domain} as {name} ({role}); the current context is `{context}`"
        )
    }
}

/// Revoke a login of this machine, and delete its context
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein logout
  skein logout --context prod

The context and its key are deleted even if the mesh cannot be reached.")]
pub struct Logout {
    #[command(flatten)]
    pub options: Options,
}

impl Logout {
    pub fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        if self.options.data_dir.is_some() {
            let text = "--data-dir: a node cannot log out; use `skein member remove`";
            return Err(CommandError::usage(text));
        }
        let contexts = Contexts::locate()?;
        let context = self.options.context.clone().or(contexts.selected()?);
        let context = context.ok_or_else(|| {
            CommandError::not_found("there is no current context; see `skein context list`")
        })?;
        contexts.existing(&context)?;
        block_on(Box::pin(async {
            let revoked = self.revoke(&context).await;
            contexts.remove(&context)?;
            if let Err(error) = &revoked {
                output.note(&format!("did not revoke the login: {error}"));
            }
            let revoked = revoked.is_ok();
            output.show(&LogoutReport { context, revoked })
        }))
    }

    async fn revoke(&self, context: &ContextName) -> Result<(), CommandError> {
        let identity = Identity::of_context(context, &self.options)?;
        identity.refresh().await?;
        let id = identity.credentials().profile.id.to_string();
        let session = Session::of_identity(Arc::new(identity), &self.options)?;
        registry::remove(&session, &id).await
    }
}

#[derive(Debug, Serialize)]
struct LogoutReport {
    context: ContextName,
    revoked: bool,
}

impl Report for LogoutReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "logged out, and deleted the context `{}`",
            self.context
        )
    }
}
