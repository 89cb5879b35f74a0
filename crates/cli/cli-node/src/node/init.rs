//! `skein init`: founds a mesh with the built-in CA, or opens that of `skein serve` to other
//! machines, and runs its first node.

mod report;

use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::time::Duration;

use cli_base::client::options::{OutputFlag, duration, variable};
use cli_base::client::recovery_key::mesh_key;
use cli_base::client::session::{Session, block_on};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Format, Output};
use cli_base::prompt::is_interactive;
use control_api::backup::SetKeyRequest;
use control_api::backup::recovery_client::RecoveryClient;
use control_api::identity::CreateTokenRequest;
use control_api::identity::identity_client::IdentityClient;
use mesh_identity::{
    CERTIFICATE_TTL_MAX, CERTIFICATE_TTL_MIN, RecoveryKey, Role, TOKEN_TTL_DEFAULT, TrustDomain,
};
use model::{Host, MeshId};
use node_base::options::NodeOptions;
use node_trust::identity::founding::{
    FIRST_TOKEN_USES, FoundingOptions, add_initial_recovery_key, found_mesh,
};
use proxy_config::Time;

use self::report::InitReport;
use super::arrival::Arrival;
use super::flags::Node;
use super::owner::act_as_owner;
use super::standalone::{self, ServeRecord};
use super::{Settings, own_session, preflight};

/// A mesh calls a server that does not respond at least once a second, and in several ways, so this
/// also allows for a lost datagram.
const LISTEN_TIME: Duration = Duration::from_millis(1200);
const KEY_NOT_SET: &str = "failed to give the mesh the recovery key above, so create another with \
                           `skein snapshot key create FILE`";

/// Found a secure mesh, and run its first node
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein init
  skein init --data-dir /var/lib/skein --advertise m1.example.com

It prints the `skein join` command for the other servers. All ports are authenticated, and by
default listen on all interfaces, or only on the advertised address if that is loopback. The name
and --advertise are remembered.

On a terminal it also shows the recovery key, once. Keep it: backups need it. Without a terminal,
run `skein snapshot key create FILE` before the first backup.

The data directory of `skein serve` becomes the first server, with its config and certificates. On
any other that is already set up, it just runs the node; on a terminal, a lone server then prints a
new token.

For ports, limits, snapshots and more, it also takes the flags in `skein node --help`.")]
pub struct Init {
    /// Trust domain of the mesh's SPIFFE ids [default: random]
    #[arg(long, value_name = "DOMAIN")]
    trust_domain: Option<TrustDomain>,
    /// Lifetime of the certificates of nodes and logins
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = certificate_ttl)]
    certificate_ttl: Duration,
    /// Found a mesh even if the nodes of another one are calling this address
    #[arg(long)]
    new_mesh: bool,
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
            let Some(record) = ServeRecord::of_standalone(&node.data_dir())? else {
                return restart(node, output);
            };
            if self.trust_domain.is_some() || self.certificate_ttl != standalone::CERTIFICATE_TTL {
                return Err(CommandError::usage(
                    "`skein serve` has already created this mesh's CA; remove --trust-domain and \
                     --certificate-ttl, or use an empty --data-dir",
                ));
            }
            return open_standalone(node, record, output);
        }
        preflight::check_data_dir(&node.data_dir())?;
        let host = first_host(&node, output);
        let settings = node.clone().resolve_new(&host)?;
        if settings.is_check {
            return Ok(settings);
        }
        let options = settings.options;
        act_as_owner(&options.data_dir)?;
        preflight::check_common_ports(&options.addresses)?;
        preflight::check_store_ports(&options.addresses)?;
        if !self.new_mesh {
            block_on(Box::pin(check_no_other_mesh(&options)))?;
        }
        let founding = FoundingOptions {
            trust_domain: self.trust_domain,
            certificate_ttl: self.certificate_ttl,
        };
        let token = found_mesh(&options, &founding);
        let token = token.map_err(|error| CommandError::failed(error.to_string()))?;
        let report = InitReport {
            token: (!is_output_journal()).then(|| token.encode()),
            lacks_recovery_key: true,
            ..InitReport::new(&options, true)?
        };
        if let Some(key) = show(report, output) {
            add_initial_recovery_key(&options.data_dir, key.public_key())
                .map_err(|error| CommandError::failed(format!("{KEY_NOT_SET}: {error}")))?;
        }
        node.resolve_first(&host)
    }
}

/// Keeps a server that has lost its data directory from founding a second mesh.
async fn check_no_other_mesh(options: &NodeOptions) -> Result<(), CommandError> {
    let gossip = &options.addresses.gossip.listen[0];
    let Some(callers) = preflight::callers(gossip, LISTEN_TIME).await? else {
        return Ok(());
    };
    Err(CommandError::new(
        ErrorKind::Refused,
        format!(
            "{data_dir} holds no mesh, but an existing mesh is calling this machine from \
             {callers}; if this node has another data directory, pass it as --data-dir; if that is \
             lost, run `skein member remove {name}` and `skein token create --role server` on \
             another server, and then `skein join TOKEN` here; if the other servers have no \
             quorum, run `skein recover` on one first; if none is left, use `skein snapshot \
             restore`; to found a separate mesh, pass --new-mesh",
            data_dir = options.data_dir.display(),
            name = options.name
        ),
    ))
}

/// Prints `report`. A new mesh gets a recovery key only if a terminal shows it, since a file or a
/// journal must never hold it. Returns that key, for the caller to give to the mesh.
fn show(mut report: InitReport, output: &mut Output<'_>) -> Option<RecoveryKey> {
    let key = (report.is_new && report.lacks_recovery_key && output.is_terminal())
        .then(RecoveryKey::generate);
    report.recovery_private_key = key.as_ref().map(RecoveryKey::encode);
    // The mesh exists now, so it runs even if standard output is closed.
    output.stream(&report).ok().and(key)
}

/// Runs a node that is set up. A token goes only to a user at a terminal, since a log would get one at
/// every start.
fn restart(node: Node, output: &Output<'_>) -> Result<Settings, CommandError> {
    let credentials = node.credentials_dir().load()?;
    let mut settings = node.resolve()?;
    let Some(credentials) = credentials.filter(|_| output.is_terminal() && is_interactive()) else {
        return Ok(settings);
    };
    let (options, format) = (settings.options.clone(), output.format());
    let is_alone =
        matches!(&credentials.trust.servers[..], [only] if only.id == credentials.profile.id);
    settings.after_start = Some(if is_alone {
        Box::pin(invite(InitReport::new(&options, false)?, options, format))
    } else {
        Box::pin(Arrival::new(&credentials, false).report(options, format))
    });
    Ok(settings)
}

fn first_host(node: &Node, output: &mut Output<'_>) -> Host {
    node.advertised_host(&[]).unwrap_or_else(|| {
        output.note(
            "this machine has no default route, so the mesh is confined to 127.0.0.1; for \
             other machines to join, run `init` again with --advertise HOST",
        );
        Host::Ip(Ipv4Addr::LOCALHOST.into())
    })
}

/// Moves the node of `skein serve` from loopback to the addresses of a first server.
fn open_standalone(
    node: Node,
    mut record: ServeRecord,
    output: &mut Output<'_>,
) -> Result<Settings, CommandError> {
    preflight::check_flags(&node)?;
    let host = first_host(&node, output);
    let moved = Node {
        advertise: Some(host.clone()),
        ..node.clone()
    };
    let planned = moved.resolve()?;
    if planned.is_check {
        return Ok(planned);
    }
    let options = planned.options;
    act_as_owner(&options.data_dir)?;
    let _lock = standalone::lock(&options.data_dir, "stop `skein serve` first")?;
    preflight::check_common_ports(&options.addresses)?;
    preflight::check_store_ports(&options.addresses)?;
    let dir = node.credentials_dir();
    if let Some(mut credentials) = dir.load()? {
        credentials.profile.advertise = Some(host.to_string());
        dir.save(&credentials)?;
    }
    let mut settings = node.resolve_first(&host)?;
    record.is_standalone = false;
    record.save(&options.data_dir)?;
    let roots = Vec::from_iter(record.files_roots().map(|it| it.to_string_lossy()));
    if !roots.is_empty() {
        output.note(&format!(
            "each node that joins needs a copy of the site's files, and --files-root {}",
            roots.join(",")
        ));
    }
    let report = InitReport::new(&settings.options, true)?;
    settings.after_start = Some(Box::pin(invite(
        report,
        settings.options.clone(),
        output.format(),
    )));
    Ok(settings)
}

/// Prints `report` with a new token. The node keeps running if that fails.
async fn invite(
    mut report: InitReport,
    options: NodeOptions,
    format: Format,
) -> Result<(), CommandError> {
    let session = Box::pin(own_session::open(&options)).await;
    let completed = match &session {
        Ok(session) => Box::pin(complete(&mut report, session))
            .await
            .map_err(|it| it.message),
        Err(error) => Err(error.message.clone()),
    };
    if let Err(error) = completed {
        tracing::warn!(error, "failed to create a token for more servers");
    }
    let key = show(report, &mut Output::standard(format));
    if let (Some(key), Ok(session)) = (key, session)
        && let Err(error) = Box::pin(set_recovery_key(&key, &session)).await
    {
        tracing::error!(%error, "{KEY_NOT_SET}");
    }
    Ok(())
}

async fn set_recovery_key(key: &RecoveryKey, session: &Session) -> Result<(), CommandError> {
    let request = &SetKeyRequest {
        public_key: key.public_key().to_string(),
        is_initial: true,
        ..SetKeyRequest::default()
    };
    let call = |channel| async move { RecoveryClient::new(channel).set_key(request.clone()).await };
    session.store().write(call).await?;
    Ok(())
}

/// Adds what only the running mesh knows, and a token.
async fn complete(report: &mut InitReport, session: &Session) -> Result<(), CommandError> {
    // The credentials of a restored mesh lack its id at its first start.
    report.mesh_id = MeshId(session.status().await?.mesh_id).to_string();
    report.lacks_recovery_key = mesh_key(session).await?.is_none();
    if is_output_journal() {
        return Ok(());
    }
    let call = |channel| async move {
        let request = CreateTokenRequest {
            role: Role::Server.to_api(),
            ttl_seconds: TOKEN_TTL_DEFAULT.as_secs(),
            uses: FIRST_TOKEN_USES,
            ..CreateTokenRequest::default()
        };
        IdentityClient::new(channel).create_token(request).await
    };
    report.token = Some(session.store().write(call).await?.into_inner().token);
    Ok(())
}

/// Whether standard output is systemd's journal, which more users can read than should see a token.
fn is_output_journal() -> bool {
    let stream = rustix::fs::fstat(io::stdout()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(|stream| variable("JOURNAL_STREAM").is_some_and(|journal| journal == *stream))
}
