//! `skein context`: lists the logins of this machine, and selects one.

use std::io::{self, Write};
use std::process::ExitCode;

use cli_base::client::options::OutputFlag;
use cli_base::client::runner::run_local;
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Output, Report, StyledReport, TextWriter};
use mesh_identity::{Credentials, IdentityId, Role, TrustDomain};
use model::{HostPort, NodeName};
use serde::Serialize;
use store_client::identity::{ContextName, Contexts};

/// List and select the logins of this machine
#[derive(Debug, clap::Subcommand)]
pub enum ContextCommand {
    /// List the contexts that `skein login` has stored
    #[command(after_help = "Example:\n  skein context list")]
    List {
        #[command(flatten)]
        format: OutputFlag,
    },
    /// Make a context the current one
    #[command(after_help = "Example:\n  skein context use prod")]
    Use {
        /// The context's name
        name: ContextName,
        #[command(flatten)]
        format: OutputFlag,
    },
}

impl ContextCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::List { format } => run_local(format.output, list),
            Self::Use { name, format } => run_local(format.output, |output| select(name, output)),
        }
    }
}

fn list(output: &mut Output<'_>) -> Result<(), CommandError> {
    let stored = Contexts::locate()?;
    let current = stored.current();
    let mut contexts = Vec::new();
    for name in stored.names()? {
        let is_current = current.as_ref() == Some(&name);
        match stored.dir(&name).load() {
            Ok(loaded) => contexts.extend(loaded.map(|it| Entry::new(name, &it, is_current))),
            Err(error) => output.note(&format!("skipped the context `{name}`: {error}")),
        }
    }
    output.show(&ListReport { contexts })
}

fn select(context: ContextName, output: &mut Output<'_>) -> Result<(), CommandError> {
    let contexts = Contexts::locate()?;
    contexts.existing(&context)?;
    contexts.set_current(&context)?;
    output.show(&UseReport { context })
}

/// One context.
#[derive(Debug, Serialize)]
pub(crate) struct Entry {
    pub(crate) context: ContextName,
    current: bool,
    id: IdentityId,
    pub(crate) name: NodeName,
    pub(crate) role: Role,
    pub(crate) trust_domain: TrustDomain,
    endpoints: Vec<String>,
}

impl Entry {
    pub(crate) fn new(context: ContextName, credentials: &Credentials, current: bool) -> Self {
        let Credentials { profile, trust, .. } = credentials;
        Self {
            context,
            current,
            id: profile.id,
            name: profile.name.clone(),
            role: profile.role,
            trust_domain: trust.trust_domain.clone(),
            endpoints: trust.client_addresses().map(HostPort::to_string).collect(),
        }
    }
}

#[derive(Debug, Serialize)]
struct ListReport {
    contexts: Vec<Entry>,
}

impl StyledReport for ListReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let headings = [
            "CONTEXT",
            "CURRENT",
            "NAME",
            "ROLE",
            "TRUST DOMAIN",
            "ENDPOINTS",
        ];
        let mut table = Table::new(&headings);
        for entry in &self.contexts {
            table.row([
                entry.context.to_string(),
                if entry.current { "yes" } else { "" }.to_owned(),
                entry.name.to_string(),
                entry.role.to_string(),
                entry.trust_domain.to_string(),
                entry.endpoints.join(","),
            ]);
        }
        table.write(out)
    }
}

#[derive(Debug, Serialize)]
struct UseReport {
    context: ContextName,
}

impl Report for UseReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "the current context is `{}`", self.context)
    }
}
