//! `skein import etcd`: copies a live etcd into the store.
//!
//! The store stages the copy, and records how far it has got. The command itself keeps no state, so
//! any run can resume or cut over what another one began.

mod accounts;
mod compare;
mod cut_over;
mod error;
mod importer;
mod key_policy;
mod leases;
mod pages;
mod progress;
mod replay;
mod report;
mod retry;
mod source;
mod source_flags;
mod target;

use std::ops::RangeInclusive;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use lifecycle::terminate_signal;

use self::importer::{Importer, Settings};
use self::progress::Progress;
use self::report::Outcome;
use self::source::Source;
use self::source_flags::SourceFlags;
use self::target::Target;

/// The store would keep the history before a small gap, and a huge one could overflow.
const REVISION_BUMPS: RangeInclusive<i64> = 100_000..=1_000_000_000_000;

/// Copy the keys, leases, roles and users of a running etcd into the store
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein import etcd --from http://10.0.0.5:2379 --follow   # copy, and keep up with etcd
  skein import etcd --from http://10.0.0.5:2379            # once its clients have stopped: cut over
  skein import etcd --from https://etcd1:2379 --from-cacert ca.pem --from-user root \\
    --from-password-file root.password
  skein import etcd --abort

The store must have no keys outside /skein/. Until the cut-over it refuses all other writes, and
reads of other keys. A run without --follow copies what is missing, compares both sides, checks that
no client still writes to etcd, and opens the store. An interrupted import resumes when you run the
command again. Nothing is written to etcd. See docs/migrate/etcd.md.")]
pub struct Etcd {
    #[command(flatten)]
    source: SourceFlags,
    /// Keep copying changes, until another run without --follow cuts over
    #[arg(long)]
    follow: bool,
    /// Discard the unfinished copy and start again, without etcd's earlier history
    #[arg(long)]
    restart: bool,
    /// Skip etcd's keys below /skein/ instead of refusing the import
    #[arg(long)]
    allow_partial: bool,
    /// Cut over even if clients still write to etcd, for a rehearsal; later writes are not copied
    #[arg(long, conflicts_with = "follow")]
    allow_writes: bool,
    /// Skip this many revisions and compact all earlier ones, if clients may have seen a later
    /// revision than etcd's, as with an old snapshot
    #[arg(
        long,
        value_name = "COUNT",
        conflicts_with_all = ["follow", "abort"],
        value_parser = clap::value_parser!(i64).range(REVISION_BUMPS)
    )]
    bump_revision: Option<i64>,
    /// Discard the unfinished copy and reopen the store as it was
    #[arg(long, conflicts_with_all = ["follow", "restart", "allow_partial", "allow_writes"])]
    abort: bool,
}

impl MeshCommand for Etcd {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let (progress, printer) = progress::channel();
        let work = Box::pin(self.execute(session, progress));
        let (outcome, ()) = tokio::join!(work, printer.run(output));
        let mut outcome = outcome?;
        if let Outcome::Finished(summary) = &mut outcome {
            key_policy::delete_if_unedited(session, summary).await;
        }
        if self.follow {
            output.stream(&outcome)
        } else {
            output.show(&outcome)
        }
    }
}

impl Etcd {
    async fn execute(
        &self,
        session: &Session,
        progress: Progress,
    ) -> Result<Outcome, CommandError> {
        let target = Target::new(session.store().clone(), progress.clone());
        if self.abort {
            target.cluster_id().await?;
            let discarded = target.abort().await?;
            return Ok(Outcome::Aborted { discarded });
        }
        let source = Source::new(self.source.client(session.timeout())?, progress.clone());
        let importer = Importer {
            source: &source,
            target: &target,
            progress: &progress,
            settings: Settings {
                follow: self.follow,
                restart: self.restart,
                allow_partial: self.allow_partial,
                allow_writes: self.allow_writes,
                bump_revision: self.bump_revision,
            },
        };
        let result = tokio::select! {
            result = importer.run() => result.map_err(CommandError::from),
            signal = terminate_signal() => Err(CommandError::failed(match signal {
                Ok(signal) => format!("interrupted by {signal}"),
                Err(error) => format!("failed to listen for signals: {error}"),
            })),
        };
        result.map_err(|mut error| {
            if target.is_open() {
                // A refusal promises that nothing was changed.
                if error.kind == ErrorKind::Refused {
                    error.kind = ErrorKind::Failed;
                }
                error.message += ". The import is unfinished, so the store refuses other writes: \
                    run the command again, or discard the copy with `skein import etcd --abort`";
            }
            error
        })
    }
}
