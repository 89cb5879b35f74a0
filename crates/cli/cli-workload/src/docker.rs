//! `skein docker`: attaches the labelled containers of Docker or Podman to the node.
//!
//! The engine's socket is equal to root, so this process holds it instead of the node. Events only
//! prompt an inspection, so one that is lost or repeated does no lasting harm.

mod container;
mod engine;
mod health;
mod problems;
mod process;
mod settings;
mod volumes;
mod watcher;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;

use cli_base::client::runner::run_local;
use cli_base::error::CommandError;
use cli_base::output::Format;
use rustix::process::{Resource, getrlimit, setrlimit};
use service_local::SocketAddress;
use sha2::{Digest, Sha256};
use telemetry::LogFormat;
use tokio::net::UnixListener;
use tokio::task::LocalSet;

use self::container::Handles;
use self::engine::Engine;
use self::problems::Problems;
use self::volumes::Volumes;
use super::run::session::Node;

/// Run the labelled containers of Docker or Podman as services
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein docker
  skein docker --engine /run/podman/podman.sock

It needs root, `nft`, `ip` and a node on this machine, and no login.

Labels of a container:
  skein.service     name of its Service, or NAMESPACE/NAME
  skein.namespace   namespace of its Service
  skein.port        ports that it listens on, such as 8000; without any it is only a caller
  skein.port.NAME   the port that serves the Service's port NAME
  skein.label.KEY   label of the instance, for subsets
  skein.weight      load-balancing weight of the instance
  skein.name        name of the instance; by default the container's
  skein.open-ports  ports that stay reachable past all policy, such as 9100,8125/udp")]
pub struct Docker {
    /// The engine's socket: a path or unix://PATH
    #[arg(
        long,
        value_name = "SOCKET",
        env = "DOCKER_HOST",
        default_value = "/run/docker.sock",
        value_parser = engine::socket_path
    )]
    engine: PathBuf,
    /// Accept labels that come from an image, whose author can then choose any identity
    #[arg(long, env = "SKEIN_TRUST_IMAGE_LABELS")]
    trust_image_labels: bool,
    /// Write the files of Settings to PATH/NAMESPACE/SERVICE, for containers that mount it
    #[arg(long, value_name = "PATH", env = "SKEIN_DOCKER_SETTINGS_DIR")]
    settings_dir: Option<PathBuf>,
    #[command(flatten)]
    node: Node,
    /// Log format: text or json
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
}

impl Docker {
    /// Runs until a signal arrives, and returns the exit code.
    pub fn run(self) -> ExitCode {
        cli_base::parent::exit_with_parent();
        run_local(Format::Text, |_| {
            if !rustix::process::geteuid().is_root() {
                return Err(CommandError::failed(
                    "entering a container's network needs root; run it with sudo, or start the \
                     unit skein-docker",
                ));
            }
            telemetry::init_logging(self.log_format)
                .map_err(|error| CommandError::usage(error.to_string()))?;
            raise_file_limit();
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(failed_to_start)?;
            let result = LocalSet::new().block_on(&runtime, self.watch());
            telemetry::flush_log();
            result
        })
    }

    async fn watch(self) -> Result<(), CommandError> {
        let _claim = claim(&self.engine).await?;
        let mut signals = lifecycle::TerminateSignals::listen().map_err(failed_to_start)?;
        let volumes = self.settings_dir.map(|path| {
            let invalid = |error| format!("--settings-dir {}: {error}", path.display());
            Volumes::open(&path).map(Rc::new).map_err(invalid)
        });
        let volumes = volumes.transpose().map_err(CommandError::usage)?;
        if let Some(volumes) = volumes.clone() {
            tokio::task::spawn_local(volumes.refresh(self.node.clone()));
        }
        let handles = Handles {
            volumes,
            engine: Engine::new(self.engine),
            node: self.node,
            problems: Problems::default(),
            trusts_image_labels: self.trust_image_labels,
        };
        tokio::spawn(lifecycle::supervisor::feed_watchdog());
        lifecycle::supervisor::ready();
        tokio::select! {
            never = watcher::watch(&handles) => match never {},
            never = handles.problems.report_to(&handles.node) => match never {},
            signal = signals.recv() => {
                tracing::info!(signal, "stopping; the containers keep their rules");
                Ok(())
            }
        }
    }
}

/// Fails if another process watches the engine, because each would replace the other's rules.
async fn claim(engine: &Path) -> Result<Option<UnixListener>, CommandError> {
    // The socket may not exist yet, so links cannot be resolved.
    let path = engine.to_string_lossy().replacen("/var/run/", "/run/", 1);
    let hash = Sha256::digest(path);
    let hash = hash.iter().fold(0, |all, it| (all << 8) | u64::from(*it));
    let address = SocketAddress::Abstract(format!("skein-docker-{hash:x}"));
    if let Ok(listener) = address.bind().await {
        return Ok(Some(listener));
    }
    // Any user can bind the name, and must not keep containers from being attached.
    match address.connect().await.and_then(|it| it.peer_cred()) {
        Ok(other) if other.uid() == 0 => Err(CommandError::failed(format!(
            "process {} already watches {}; stop it first",
            other.pid().unwrap_or_default(),
            engine.display()
        ))),
        _ => Ok(None),
    }
}

/// The usual soft limit is reached with about a hundred containers.
fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "failed to raise the limit on open files");
    }
}

fn failed_to_start(error: std::io::Error) -> CommandError {
    CommandError::failed(format!("failed to start: {error}"))
}
