//! `skein demo`: a whole mesh on this machine, to watch and to break.
//!
//! Owns the run from the folder to the last process. Leaves nothing behind unless `--dir` asks for
//! it.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use tempfile::TempDir;

use crate::error::CommandError;
use crate::output::Output;
use deployment::Deployment;
use layout::Layout;
use ports::Ports;

mod deployment;
mod layout;
mod ports;
pub(crate) mod process;
mod screen;
mod smoke;
mod traffic;
pub(crate) mod upstream;
mod writer;

/// How long the mesh may take to form and to apply its first config.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The flags of `skein demo`.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Keep data, logs and files here; by default a temporary folder that is removed at the end
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,

    /// Play the whole story unattended and check it; exit 0 only if nothing went wrong
    #[arg(long)]
    smoke: bool,
}

impl Demo {
    /// Runs the demo to its end.
    pub(crate) fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        // The children are bound to the life of the thread that starts them: this one.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let (directory, _temp_dir) = self.work_dir()?;
        let ports = if self.smoke {
            Ports::Any
        } else {
            Ports::Documented
        };
        let layout = Layout::for_dir(&directory, ports)?;
        runtime.block_on(async {
            let mut deployment = Deployment::prepare(layout)?;
            let result = tokio::select! {
                result = run_scenario(self.smoke, &mut deployment, output) => result,
                signal = lifecycle::terminate_signal() => interrupted(self.smoke, signal?),
            };
            let crashed = deployment.crashed_node();
            output.note("ending the nodes and upstreams");
            deployment.stop().await?;
            match (result, crashed) {
                (Err(_), Some(crashed)) => Err(crashed),
                (result, _) => result,
            }
        })
    }

    /// The folder of the run, and what removes a temporary one with all it holds when dropped.
    fn work_dir(&self) -> Result<(PathBuf, Option<TempDir>), CommandError> {
        let Some(dir) = &self.dir else {
            // It holds a gossip key and a store: nobody else's business.
            let created = tempfile::Builder::new()
                .prefix("skein-demo-")
                .permissions(Permissions::from_mode(0o700))
                .tempdir();
            let temporary = created.map_err(|error| {
                CommandError::failed(format!("no temporary folder: {error}; give a --dir"))
            })?;
            return Ok((temporary.path().to_owned(), Some(temporary)));
        };
        // The children start elsewhere or later: they need the whole path.
        let created = std::fs::create_dir_all(dir).and_then(|()| dir.canonicalize());
        let dir = created.map_err(|error| {
            CommandError::failed(format!("--dir {}: {error}; give another", dir.display()))
        })?;
        Ok((dir, None))
    }
}

async fn run_scenario(
    smoke: bool,
    deployment: &mut Deployment,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    if smoke {
        smoke::run(deployment, output).await?;
        output.note("the story went as it should");
        return Ok(());
    }
    let started = Instant::now();
    output.note("starting two upstreams and three nodes");
    deployment.start_all()?;
    wait_until(deployment, started, async |stage| stage.is_formed().await).await?;
    deployment.apply_quickstart().await?;
    wait_until(deployment, started, async |stage| stage.is_synced(3).await).await?;
    output.raw(
        screen::welcome(deployment.layout(), &deployment.pids(), started.elapsed()).as_bytes(),
    )?;
    // From here on people play; nodes that they kill are theirs to start again.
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
                "the mesh is not ready after {} s; the nodes' logs are in {}",
                START_TIMEOUT.as_secs(),
                deployment.layout().dir.display()
            )));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

fn interrupted(smoke: bool, signal: &str) -> Result<(), CommandError> {
    // For people, Ctrl-C is how the demo ends; a check that was cut short has shown nothing.
    if smoke {
        Err(CommandError::failed(format!(
            "ended by {signal} before the story did"
        )))
    } else {
        Ok(())
    }
}
