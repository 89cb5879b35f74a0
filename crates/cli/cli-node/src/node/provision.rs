//! `skein provision`: writes the secrets of a mesh before any of its machines exists.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cli_base::client::options::{OutputFlag, duration};
use cli_base::client::runner::run_local;
use cli_base::client::server_address::ServerAddress;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report};
use mesh_identity::{Provisioned, ProvisioningOptions, Token, TrustDomain, unix_now};
use serde::Serialize;

use super::init::certificate_ttl;

/// The files, and what each is for.
const FILES: [(&str, &str); 5] = [
    (
        "server.token",
        "on every server: skein join --token-file server.token",
    ),
    (
        "agent.token",
        "on every agent: skein join --token-file agent.token",
    ),
    (
        "admin.token",
        "once the mesh runs: skein login --token-file admin.token",
    ),
    ("ca.pem", "for applications that verify the servers"),
    (
        "recovery.key",
        "restores backups; keep it safe, and on no node",
    ),
];

/// Create the secrets of a new mesh, so that all machines can start at once
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein provision --server 10.0.0.1,10.0.0.2,10.0.0.3 --out secrets

It contacts no machine. Each then runs `skein join` with its token file, in any order. The mesh is
founded once all the listed servers wait with empty disks, so one that loses its disk only joins.")]
pub struct Provision {
    /// Client address of each first server; not a load balancer or a shared name
    #[arg(
        long,
        value_name = "HOST[:PORT],…",
        value_delimiter = ',',
        required = true
    )]
    server: Vec<ServerAddress>,
    /// Directory for the files
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// For how long the servers' token can found the mesh; afterwards it only joins
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration)]
    found_within: Duration,
    /// Trust domain of the mesh's SPIFFE ids [default: random]
    #[arg(long, value_name = "DOMAIN")]
    trust_domain: Option<TrustDomain>,
    /// Lifetime of the certificates of nodes and logins
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = certificate_ttl)]
    certificate_ttl: Duration,
    #[command(flatten)]
    format: OutputFlag,
}

impl Provision {
    pub fn run(self) -> ExitCode {
        run_local(self.format.output, |output| self.provision(output))
    }

    fn provision(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let servers = ServerAddress::all(&self.server);
        let specific = BTreeSet::from_iter(servers.iter().filter(|it| !it.host().is_wildcard()));
        if servers.len() > Token::SERVERS_MAX || specific.len() < servers.len() {
            let text = format!(
                "--server takes 1 to {} different addresses, and no wildcard",
                Token::SERVERS_MAX
            );
            return Err(CommandError::usage(text));
        }
        let options = ProvisioningOptions {
            servers,
            trust_domain: self.trust_domain,
            certificate_ttl: self.certificate_ttl,
            found_within: self.found_within,
        };
        let made = Provisioned::generate(options, unix_now());
        let made = made.map_err(|error| CommandError::failed(error.to_string()))?;
        let contents = [
            made.server.encode(),
            made.agent.encode(),
            made.admin.encode(),
            made.anchor.pem().to_owned(),
            made.recovery_key.encode(),
        ];
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.out);
        let lock = created.and_then(|()| atomic_file::lock_dir(&self.out));
        let _lock = lock.map_err(|error| write_error(&self.out, &error))?;
        let paths = FILES.map(|(name, _)| self.out.join(name));
        if let Some(existing) = paths.iter().find(|path| path.exists()) {
            let text = format!(
                "{} exists, and a mesh may depend on it; choose another --out",
                existing.display()
            );
            return Err(CommandError::new(ErrorKind::Refused, text));
        }
        let mut files = BTreeMap::new();
        for (((name, _), path), content) in FILES.into_iter().zip(paths).zip(contents) {
            let written = atomic_file::replace(&path, format!("{}\n", content.trim()).as_bytes());
            written.map_err(|error| write_error(&path, &error))?;
            files.insert(name, path.display().to_string());
        }
        output.show(&ProvisionReport { files })
    }
}

fn write_error(path: &Path, error: &io::Error) -> CommandError {
    CommandError::failed(format!("failed to write {}: {error}", path.display()))
}

#[derive(Serialize)]
struct ProvisionReport {
    files: BTreeMap<&'static str, String>,
}

impl Report for ProvisionReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let width = self
            .files
            .values()
            .map(String::len)
            .max()
            .unwrap_or_default();
        for (name, purpose) in FILES {
            writeln!(out, "{:width$}  {purpose}", self.files[name])?;
        }
        Ok(())
    }
}
