//! Runs a node in this process, once a command has resolved its settings.

use std::pin::Pin;
use std::process::ExitCode;

use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use node_base::options::NodeOptions;
use telemetry::LogFormat;

use super::outbound::Outbound;
use super::owner::act_as_owner;
use crate::memory;

/// The part of a command that needs the running node. An error stops the node.
pub(super) type AfterStart = Pin<Box<dyn Future<Output = Result<(), CommandError>>>>;

/// Runs a node until it is asked to stop. `prepare` returns its settings.
pub(super) fn run(
    output: &mut Output<'_>,
    prepare: impl FnOnce(&mut Output<'_>) -> Result<Settings, CommandError>,
) -> ExitCode {
    cli_base::parent::exit_with_parent();
    memory::disable_huge_pages();
    memory::spawn_purge_thread();
    let result = prepare(output).and_then(|settings| {
        if settings.is_check {
            node::check(&settings.options)
                .map_err(|error| CommandError::usage(error.to_string()))?;
            output.note("the settings are valid");
            return Ok(());
        }
        act_as_owner(&settings.options.data_dir)?;
        telemetry::init_logging_at(settings.log_level, settings.log_format)
            .map_err(|error| CommandError::usage(error.to_string()))?;
        if let Some(notice) = settings.notice {
            tracing::warn!("{notice}");
        }
        if settings.options.limits.history.retention.is_zero() {
            tracing::warn!(
                "--history-retention 0s does not disable compaction, as 0 does in etcd: it keeps only \
                 --history-min-revisions; to keep more, set it to 365d and raise --history-max-bytes"
            );
        }
        settings.outbound.install();
        run_node(settings.options, settings.after_start)
    });
    if !telemetry::flush_log() {
        // Standard error is blocked, so writing the error would block too.
        return result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if result.is_err() {
        let prefix = telemetry::error_prefix().as_bytes();
        let _ = std::io::Write::write_all(&mut std::io::stderr(), prefix);
    }
    output.finish(result)
}

/// Everything that a node runs with.
pub(super) struct Settings {
    pub(super) options: NodeOptions,
    pub(super) log_format: LogFormat,
    /// Applies unless `SKEIN_LOG` is set.
    pub(super) log_level: tracing::Level,
    pub(super) outbound: Outbound,
    /// `--check`.
    pub(super) is_check: bool,
    /// What the log should say about the node's address.
    pub(super) notice: Option<String>,
    pub(super) after_start: Option<AfterStart>,
}

impl Settings {
    pub(super) fn new(
        options: NodeOptions,
        log_format: LogFormat,
        outbound: Outbound,
        is_check: bool,
    ) -> Result<Self, CommandError> {
        let checked = options.validate();
        checked.map_err(|error| CommandError::usage(error.to_string()))?;
        Ok(Self {
            options,
            log_format,
            outbound,
            is_check,
            log_level: tracing::Level::INFO,
            notice: None,
            after_start: None,
        })
    }
}

fn run_node(options: NodeOptions, after_start: Option<AfterStart>) -> Result<(), CommandError> {
    let mut outcome = Ok(());
    let failure = async {
        if let Some(task) = after_start {
            outcome = task.await;
        }
        if outcome.is_ok() {
            std::future::pending::<()>().await;
        }
    };
    node::run(options, Box::pin(failure)).map_err(|error| match error.is_refusal() {
        true => CommandError::new(ErrorKind::Refused, error.to_string()),
        false => CommandError::failed(error.to_string()),
    })?;
    outcome
}
