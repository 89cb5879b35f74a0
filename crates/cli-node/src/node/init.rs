//! `skein init`: founds a mesh with the built-in CA, and runs its first node.

use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::Duration;

use cli_base::client::options::{OutputFlag, duration, variable};
use cli_base::error::CommandError;
use cli_base::output::{Output, Report};
use mesh_identity::{CERTIFICATE_TTL_MAX, CERTIFICATE_TTL_MIN, TrustDomain};
use model::Host;
use node_trust::identity::founding::FoundingOptions;
use proxy_config::Time;
use serde::Serialize;

use super::flags::Node;
use super::owner::act_as_owner;
use super::{Settings, preflight};

/// Found a secure mesh, and run its first node
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein init
  skein init --data-dir /var/lib/skein --advertise m1.example.com

It prints the `skein join` command for the other servers. All ports are authenticated, and by
default listen on all interfaces, or only on the advertised address if that is loopback. The name
and --advertise are remembered.

On a data directory that is already set up, it just runs the node.

For ports, limits, snapshots and more, it also takes the flags in `skein node --help`.")]
pub struct Init {
    /// Trust domain of the mesh's SPIFFE ids [default: random]
    #[arg(long, value_name = "DOMAIN")]
    trust_domain: Option<TrustDomain>,
    /// Lifetime of the certificates of nodes and logins
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = certificate_ttl)]
    certificate_ttl: Duration,
    #[command(flatten)]
    format: OutputFlag,
    #[command(flatten)]
    node: Node,
}

pub(super) fn certificate_ttl(text: &str) -> Result<Duration, String> {
    let (min, max) = (CERTIFICATE_TTL_MIN, CERTIFICATE_TTL_MAX);
    let ttl = Some(duration(text)?).filter(|ttl| (min..=max).contains(ttl));
    ttl.ok_or_else(|| format!("expected {} to {}", Time(min), Time(max)))
}

impl Init {
    /// Runs the node until it is asked to stop.
    pub fn run(self) -> ExitCode {
        let mut output = Output::standard(self.format.output);
        super::run(&mut output, |output| self.prepare(output))
    }

    fn prepare(self, output: &mut Output<'_>) -> Result<Settings, CommandError> {
        let node = self.node.with_config_file()?;
        if node.credentials_dir().is_set_up() {
            return node.resolve();
        }
        preflight::check_data_dir(&node.data_dir())?;
        let host = node.advertised_host(&[]).unwrap_or_else(|| {
            output.note(
                "this machine has no default route, so the mesh is confined to 127.0.0.1; for \
                 other machines to join, run `init` with --advertise HOST on an empty data directory",
            );
            Host::Ip(Ipv4Addr::LOCALHOST.into())
        });
        let settings = node.clone().resolve_new(&host)?;
        if settings.is_check {
            return Ok(settings);
        }
        let options = settings.options;
        act_as_owner(&options.data_dir)?;
        preflight::check_common_ports(&options.addresses)?;
        preflight::check_store_ports(&options.addresses)?;
        let founding = FoundingOptions {
            trust_domain: self.trust_domain,
            certificate_ttl: self.certificate_ttl,
        };
        let token = node_trust::identity::founding::found_mesh(&options, &founding);
        let token = token.map_err(|error| CommandError::failed(error.to_string()))?;
        // The mesh exists now, so it runs even if standard output is closed.
        let _ = output.stream(&InitReport {
            token: (!is_output_journal()).then(|| token.encode()),
            data_dir: options.data_dir.display().to_string(),
        });
        node.resolve_first(&host)
    }
}

/// Whether standard output is systemd's journal, which more users can read than should see a token.
fn is_output_journal() -> bool {
    let stream = rustix::fs::fstat(io::stdout()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(|stream| variable("JOURNAL_STREAM").is_some_and(|journal| journal == *stream))
}

#[derive(Serialize)]
struct InitReport {
    token: Option<String>,
    data_dir: String,
}

impl Report for InitReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "Founded a mesh.")?;
        if let Some(token) = &self.token {
            writeln!(
                out,
                "To add up to four servers within the next hour, run this on each:"
            )?;
            writeln!(out)?;
            writeln!(out, "  skein join {token}")?;
            writeln!(out)?;
        }
        writeln!(
            out,
            "To create a token for `skein login` (other roles: viewer, monitor, agent, server), run this here:"
        )?;
        writeln!(out)?;
        let data_dir = &self.data_dir;
        writeln!(
            out,
            "  skein token create --data-dir {data_dir} --role admin"
        )?;
        writeln!(out)
    }
}
