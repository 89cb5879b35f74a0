//! The config commands that use only a node's data directory: `pin`, `unpin`, and the `--local`
//! forms of `history` and `rollback`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use cli_base::client::identity::DEFAULT_DATA_DIR;
use cli_base::client::options::variable;
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::table::Table;
use cli_base::output::{Format, Output, Report, StyledReport, TextWriter, age};
use cli_base::prompt;
use node_config::safety::local::{
    LocalChange, LocalConfigError, LocalConfigs, LocalVersion, Unpinned, unpin,
};
use serde::Serialize;

/// How long a running node gets to switch to the pinned config.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Keep this node on one config version, whatever the mesh commits
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Run it on the node, as its user or as root. It needs no quorum, and the node may be stopped. The pin
survives restarts until `skein config unpin`.

Examples:
  skein config history --local --data-dir /var/lib/skein
  skein config pin 12 --data-dir /var/lib/skein")]
pub struct Pin {
    /// A version on the node's disk [default: the active one]
    version: Option<u64>,
    #[command(flatten)]
    pub options: LocalOptions,
}

/// Let this node follow the mesh's config again
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It removes the pin. If there is none, it makes the node retry the versions that it has quarantined.

Example:
  skein config unpin --data-dir /var/lib/skein")]
pub struct Unpin {
    #[command(flatten)]
    pub options: LocalOptions,
}

#[derive(Debug, clap::Args)]
pub struct LocalOptions {
    /// The node's data directory [default: $SKEIN_DATA_DIR, or ./skein-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value = "text")]
    pub output: Format,
}

impl Pin {
    pub fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let data_dir = resolve(self.options.data_dir.as_deref());
        let configs = LocalConfigs::read(&data_dir).map_err(local_error)?;
        let version = self.version.unwrap_or_else(|| configs.active());
        pin(&data_dir, &configs, version, output)
    }
}

impl Unpin {
    pub fn run(self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let unpinned = unpin(&resolve(self.options.data_dir.as_deref())).map_err(local_error)?;
        output.show(&UnpinReport(&unpinned))
    }
}

/// `skein config history --local`.
pub fn history(data_dir: Option<&Path>, output: &mut Output<'_>) -> Result<(), CommandError> {
    output.show(&HistoryReport {
        versions: LocalConfigs::read(&resolve(data_dir))
            .map_err(local_error)?
            .versions(),
        now: age::unix_seconds(SystemTime::now()),
    })
}

/// `skein config rollback --local`: pins `version`, or else the one before the current one.
pub fn rollback(
    data_dir: Option<&Path>,
    version: Option<u64>,
    yes: bool,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let data_dir = resolve(data_dir);
    let configs = LocalConfigs::read(&data_dir).map_err(local_error)?;
    let version = version
        .map_or_else(|| configs.previous(), Ok)
        .map_err(local_error)?;
    if !yes && prompt::is_interactive() {
        for change in configs.changes_to(version).map_err(local_error)? {
            output.note(&format!("{} would be {}", change.resource, change.action));
        }
        prompt::confirm(&format!("Pin this node to version {version}?"))?;
    }
    pin(&data_dir, &configs, version, output)
}

fn resolve(data_dir: Option<&Path>) -> PathBuf {
    let from_environment = || variable("SKEIN_DATA_DIR").map(PathBuf::from);
    let given = data_dir.map(Path::to_owned).or_else(from_environment);
    given.unwrap_or_else(|| DEFAULT_DATA_DIR.into())
}

/// Pins `version`, and waits until a running node serves it.
fn pin(
    data_dir: &Path,
    configs: &LocalConfigs,
    version: u64,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let changes = configs.changes_to(version).map_err(local_error)?;
    configs.pin(version).map_err(local_error)?;
    let deadline = Instant::now() + SWITCH_TIMEOUT;
    while configs.is_node_running()
        && LocalConfigs::read(data_dir).map_err(local_error)?.active() != version
    {
        if Instant::now() >= deadline {
            let message = format!(
                "version {version} is pinned, but the node has not switched to it; check its log, \
                 or restart it"
            );
            return Err(CommandError::new(ErrorKind::NotApplied, message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    output.show(&PinReport {
        version,
        previous_version: configs.active(),
        node_running: configs.is_node_running(),
        changes,
    })
}

fn local_error(error: LocalConfigError) -> CommandError {
    match error {
        LocalConfigError::NotFound(message) => CommandError::not_found(message),
        other => CommandError::failed(other.to_string()),
    }
}

/// The result of `config pin` and `config rollback --local`.
#[derive(Debug, Serialize)]
struct PinReport {
    version: u64,
    previous_version: u64,
    node_running: bool,
    changes: Vec<LocalChange>,
}

impl Report for PinReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        for change in &self.changes {
            writeln!(out, "{} {}", change.resource, change.action)?;
        }
        let effect = match self.node_running {
            true => "runs it",
            false => "is stopped, and will start with it",
        };
        writeln!(out, "pinned version {}; this node {effect}", self.version)?;
        writeln!(out, "it ignores config changes until `skein config unpin`")
    }
}

#[derive(serde::Serialize)]
struct UnpinReport<'a>(&'a Unpinned);

impl Report for UnpinReport<'_> {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.0.was_pinned {
            return writeln!(out, "removed the pin; this node follows the mesh again");
        }
        if self.0.retried.is_empty() {
            return writeln!(out, "this node has no pin and no quarantined version");
        }
        let mut versions = self.0.retried.iter();
        versions.try_for_each(|version| writeln!(out, "lifted the quarantine of version {version}"))
    }
}

/// The result of `config history --local`.
#[derive(Debug, Serialize)]
struct HistoryReport {
    versions: Vec<LocalVersion>,
    #[serde(skip)]
    now: u64,
}

impl StyledReport for HistoryReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        let mut table = Table::new(&["VERSION", "RESOURCES", "REPLACED", "STATE"]);
        for version in &self.versions {
            let states = [
                version.active.then(|| "active".to_owned()),
                version.pinned.then(|| "pinned".to_owned()),
                (version.quarantined.as_ref()).map(|failure| format!("quarantined: {failure}")),
            ];
            table.row([
                version.version.to_string(),
                version.resources.to_string(),
                age::since(version.replaced_unix, self.now),
                states.into_iter().flatten().collect::<Vec<_>>().join(", "),
            ]);
        }
        table.write(out)
    }
}
