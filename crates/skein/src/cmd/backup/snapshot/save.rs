//! `skein snapshot save`: from a node into a file.
//!
//! Owns the order: fetch, sync, check, name. Never overwrites unasked, and never puts together the
//! bytes of two nodes.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use lifecycle::terminate_signal;
use store_api::etcdserverpb::RangeRequest;
use store_client::{Client, ClientError, Tried};
use store_disk::PartialFile;

use super::SnapshotReport;
use crate::client::session::{MeshCommand, Session};
use crate::error::{CommandError, ErrorKind};
use crate::output::Output;

/// Between two tellings of the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The options of `skein snapshot save`.
#[derive(Debug, clap::Args)]
pub(crate) struct Save {
    /// The file; it must not be there yet
    file: PathBuf,
    /// Replace the file if it is there
    #[arg(long)]
    force: bool,
    /// Take the copy of the node that is asked: works without a quorum, may be behind
    #[arg(long)]
    local: bool,
}

/// Why nothing was saved from one endpoint.
enum SaveError {
    /// Another one may do better.
    Unavailable(Vec<Tried>),
    Fatal(CommandError),
}

impl From<ClientError> for SaveError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Unavailable { tried } => Self::Unavailable(tried),
            error => Self::Fatal(error.into()),
        }
    }
}

impl MeshCommand for Save {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        self.check_target()?;
        // Dropping the work removes what it left.
        let result = tokio::select! {
            result = self.save(session, output) => result,
            signal = terminate_signal() => Err(interrupted(signal)),
        };
        output.progress("");
        let (report, file) = result?;
        let finished = file.finish(&self.file);
        finished.map_err(|error| write_error(&self.file, &error))?;
        output.show(&report)
    }
}

fn interrupted(signal: std::io::Result<&'static str>) -> CommandError {
    match signal {
        Ok(signal) => CommandError::failed(format!("interrupted by {signal}; nothing was saved")),
        Err(error) => CommandError::failed(format!("cannot listen for signals: {error}")),
    }
}

impl Save {
    fn check_target(&self) -> Result<(), CommandError> {
        let shown = self.file.display();
        if self.file.as_os_str() == "-" {
            return Err(CommandError::usage(
                "a snapshot is checked before it counts, which a pipe cannot be; name a file",
            ));
        }
        let Ok(found) = std::fs::symlink_metadata(&self.file) else {
            // A folder that is missing shows when the file is made.
            return Ok(());
        };
        if !found.is_file() {
            return Err(CommandError::usage(format!(
                "{shown} is there and is no plain file; choose another name"
            )));
        }
        if self.force {
            return Ok(());
        }
        Err(CommandError::failed(format!(
            "{shown} is there already; choose another name, or give --force to replace it"
        )))
    }

    async fn save(
        &self,
        session: &Session,
        output: &mut Output<'_>,
    ) -> Result<(SnapshotReport, PartialFile), CommandError> {
        let mut all = Vec::new();
        let mut endpoints = session.endpoints().to_vec();
        // With --local the order says whose copy is wanted.
        if !self.local
            && let Some(first) = session.store().select_endpoint().await
        {
            endpoints.rotate_left(first);
        }
        for endpoint in &endpoints {
            let client = session.client_for(endpoint)?;
            match self.save_from(&client, endpoint, output).await {
                Ok(saved) => return Ok(saved),
                // From the start: the bytes of two nodes are not of one piece.
                Err(SaveError::Unavailable(tried)) => all.extend(tried),
                Err(SaveError::Fatal(error)) => return Err(error),
            }
        }
        let mut error = CommandError::from(ClientError::Unavailable { tried: all });
        if !self.local && error.kind == ErrorKind::Unreachable {
            error.message += "; --local saves what a node has that knows no leader";
        }
        Err(error)
    }

    async fn save_from(
        &self,
        client: &Client,
        endpoint: &str,
        output: &mut Output<'_>,
    ) -> Result<(SnapshotReport, PartialFile), SaveError> {
        if !self.local {
            // The node then has everything that was acknowledged before.
            let any = RangeRequest {
                key: vec![0].into(),
                count_only: true,
                ..Default::default()
            };
            client.range(any).await?;
        }
        let fatal = |error: std::io::Error| SaveError::Fatal(write_error(&self.file, &error));
        let mut stream = client.snapshot().await?;
        let mut file = PartialFile::create(&self.file).map_err(fatal)?;
        let (mut written, mut last_report) = (0_u64, None::<Instant>);
        while let Some(chunk) = stream.next().await? {
            file.write_all(&chunk.blob).map_err(fatal)?;
            written += chunk.blob.len() as u64;
            if last_report.is_none_or(|last| last.elapsed() >= PROGRESS_INTERVAL) {
                let all = written + chunk.remaining_bytes;
                output.progress(&progress(written, all, endpoint));
                last_report = Some(Instant::now());
            }
        }
        output.progress("checking it");
        let file = blocking(move || file.sync().map(|()| file)).await;
        let file = file.map_err(fatal)?;
        // By its name alone, so that the file is gone at once if this is given up.
        let (unfinished, path) = (file.path().to_owned(), self.file.clone());
        let checked = blocking(move || SnapshotReport::read(&unfinished, &path)).await;
        Ok((checked.map_err(SaveError::Fatal)?, file))
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(ended) => std::panic::resume_unwind(ended.into_panic()),
    }
}

fn write_error(path: &Path, error: &std::io::Error) -> CommandError {
    CommandError::failed(format!(
        "cannot write {}: {error}; make room there, or choose another place",
        path.display()
    ))
}

/// How far it is, in words.
fn progress(written: u64, all: u64, endpoint: &str) -> String {
    let percent = written.saturating_mul(100) / all.max(1);
    format!(
        "{} of {} MiB from {endpoint}, {percent} %",
        written >> 20,
        all.div_ceil(1 << 20)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_is_never_beyond_its_end() {
        assert_eq!(progress(0, 0, "a:1"), "0 of 0 MiB from a:1, 0 %");
        let text = progress(3 << 20, 4 << 20, "a:1");
        assert_eq!(text, "3 of 4 MiB from a:1, 75 %");
    }
}
