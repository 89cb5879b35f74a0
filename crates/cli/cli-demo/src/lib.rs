//! `skein demo`: runs a three-node mesh on this machine.
//!
//! All processes and files are removed on exit, unless `--dir` keeps the files.

#![allow(missing_docs, reason = "items are public only for the crates above")]

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use cli_base::error::CommandError;
use cli_base::output::Output;
use tempfile::TempDir;

use bad_change::BadChanges;
use deployment::Deployment;
use layout::Layout;
use ports::Ports;
use services::ServicesDemo;
use visitors::Visitors;

mod bad_change;
mod deployment;
mod keys;
mod layout;
mod live;
mod ports;
mod process;
mod screen;
mod services;
mod smoke;
mod steps;
mod traffic;
pub mod upstream;
mod visitors;
mod writer;

/// Timeout for forming the mesh and applying its first config.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Run a three-node demo mesh on this machine
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  skein demo                   # k kills the leader, r brings it back, q quits and cleans up
  skein demo --dir /tmp/mesh   # keep the data, logs and demo.json
  skein demo --services        # a shop of four services, with mutual TLS and a policy
  skein demo --smoke           # run and check a failure scenario unattended")]
pub struct Demo {
    /// Keep data, logs and config in DIR [default: a temporary directory, removed on exit]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Run a shop of four services on a secure mesh, with a canary and a denied call
    #[arg(long)]
    services: bool,

    /// Run a failure scenario unattended; exit 0 only if every check passes
    #[arg(long)]
    smoke: bool,
}

impl Demo {
    /// Runs the demo until it finishes or is interrupted.
    pub fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        // The parent-death signal is tied to the spawning thread, so spawn from this one only.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (directory, _temp_dir) = self.work_dir()?;
        let ports = if self.smoke {
            Ports::Any
        } else {
            Ports::Documented
        };
        if self.services {
            let demo = ServicesDemo::prepare(&directory, ports, self.smoke)?;
            return runtime.block_on(run_services(demo, self.smoke, output));
        }
        let layout = Layout::for_dir(&directory, ports)?;
        runtime.block_on(async {
            let mut deployment = Deployment::prepare(layout)?;
            let result = tokio::select! {
                result = run_scenario(self.smoke, &mut deployment, output) => result,
                signal = lifecycle::terminate_signal() => interrupted(self.smoke, signal?),
            };
            let crashed = deployment.crashed_node();
            output.note("stopping the nodes and upstreams");
            deployment.stop().await?;
            match (result, crashed) {
                (Err(_), Some(crashed)) => Err(crashed),
                (result, _) => result,
            }
        })
    }

    /// Returns the working directory and, if it is temporary, the guard that removes it.
    fn work_dir(&self) -> Result<(PathBuf, Option<TempDir>), CommandError> {
        let Some(dir) = &self.dir else {
            // Private, because it holds a gossip key and a store.
            let created = tempfile::Builder::new()
                .prefix("skein-demo-")
                .permissions(Permissions::from_mode(0o700))
                .tempdir();
            let temporary = created.map_err(|error| {
                CommandError::failed(format!(
                    "failed to create a temporary directory: {error}; use --dir"
                ))
            })?;
            return Ok((temporary.path().to_owned(), Some(temporary)));
        };
        // Nodes may be restarted from another working directory, so the path must be absolute.
        let created = std::fs::create_dir_all(dir).and_then(|()| dir.canonicalize());
        let dir = created.map_err(|error| {
            CommandError::failed(format!(
                "--dir {}: {error}; choose another directory",
                dir.display()
            ))
        })?;
        Ok((dir, None))
    }
}

async fn run_services(
    mut demo: ServicesDemo,
    smoke: bool,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let result = tokio::select! {
        result = demo.run(output) => result,
        signal = lifecycle::terminate_signal() => interrupted(smoke, signal?),
    };
    output.note("stopping the services and nodes");
    demo.stop().await?;
    result
}

async fn run_scenario(
    smoke: bool,
    deployment: &mut Deployment,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let bad_changes = BadChanges::create(&deployment.layout().dir)?;
    if smoke {
        smoke::run(deployment, &bad_changes, output).await?;
        output.note("smoke test passed");
        return Ok(());
    }
    let started = Instant::now();
    output.note("starting two upstreams and three nodes");
    deployment.start_all()?;
    wait_until(deployment, started, async |stage| stage.is_formed().await).await?;
    deployment.apply_quickstart().await?;
    wait_until(deployment, started, async |stage| stage.is_synced(3).await).await?;
    keys::seed(&deployment.client()?).await?;
    if live::terminal::is_available() {
        screen::write_files(deployment.layout(), &bad_changes)?;
        return live::run(deployment).await;
    }
    let _visitors = Visitors::start(deployment.layout());
    let leader = deployment.leader().await?;
    let welcome = screen::welcome(deployment, leader, &bad_changes, started.elapsed());
    output.raw(welcome.as_bytes())?;
    // The user takes over from here. Nodes that they kill are not restarted.
    std::future::pending().await
}

async fn wait_until(
    deployment: &mut Deployment,
    started: Instant,
    condition: impl AsyncFn(&Deployment) -> bool,
) -> Result<(), CommandError> {
    while !condition(deployment).await {
        if let Some(crashed) = deployment.crashed_node() {
            return Err(crashed);
        }
        if started.elapsed() > START_TIMEOUT {
            return Err(CommandError::failed(format!(
                "the mesh is not ready after {} s; see the node logs in {}",
                START_TIMEOUT.as_secs(),
                deployment.layout().dir.display()
            )));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

fn interrupted(smoke: bool, signal: &str) -> Result<(), CommandError> {
    // Ctrl-C is the normal way to leave the demo, but an interrupted smoke test has not passed.
    if smoke {
        Err(CommandError::failed(format!(
            "smoke test interrupted by {signal}"
        )))
    } else {
        Ok(())
    }
}
