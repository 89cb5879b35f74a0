//! `skein snapshot save`: streams a snapshot from one node into a file.
//!
//! The file is written under a temporary name, closed, verified and then renamed. After a failover
//! the download restarts, so the data of two nodes is never mixed.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::Output;
use control_api::backup::ExportRequest;
use control_api::backup::keys_client::KeysClient;
use lifecycle::terminate_signal;
use node_trust::secrets::data_keys::DataKeyFile;
use node_trust::secrets::missing::Undecryptable;
use store_api::etcdserverpb::RangeRequest;
use store_client::{Client, ClientError, Tried};
use store_disk::{Archive, ClosedFile, PartialFile};
use store_raft::{copy_with_attachment, verify_archive};

use super::passphrase::{Passphrase, PassphraseSource};
use super::status::{SnapshotReport, unreadable};
use super::unlock::read_data_keys;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Save a snapshot of the running store to a file
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein snapshot save nightly.skein
  skein snapshot save nightly.skein --force --endpoints 10.0.0.2:2379
  skein snapshot save nightly.skein --with-keys --passphrase-file passphrase.txt
  skein snapshot save last.skein --local   # one node's copy, when there is no quorum

The snapshot contains everything except the membership, so protect it like the store itself. The
file appears under its name only after it is complete and verified.

Secrets and the keys of CAs are encrypted, and the mesh's recovery key restores them. If the mesh
has none, the file is still written, but the exit code is 1 unless you pass --with-keys or
--keys-kept-separately.")]
pub struct Save {
    /// File to create
    file: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long)]
    force: bool,
    /// Save the contacted node's local copy: works without a quorum, but may be stale
    #[arg(long)]
    local: bool,
    /// Include the data keys, encrypted with a passphrase, so that this file alone restores the CA
    /// and the Secrets. Implied by --passphrase-file
    #[arg(long)]
    with_keys: bool,
    #[command(flatten)]
    passphrase: PassphraseSource,
    /// Take the keys from a node's `data-keys` file instead of asking the node, which needs
    /// an admin login or root's client certificate. Implies --with-keys
    #[arg(long, value_name = "FILE")]
    data_key_file: Option<PathBuf>,
    /// Succeed without a recovery key, because you back up a server's `data-keys` file with every
    /// snapshot
    #[arg(long, conflicts_with_all = ["with_keys", "passphrase_file", "data_key_file"])]
    keys_kept_separately: bool,
}

/// The error of saving from one endpoint.
enum SaveError {
    /// The next endpoint may succeed.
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
        let has_key_flag =
            self.passphrase.passphrase_file.is_some() || self.data_key_file.is_some();
        let passphrase = (self.with_keys || has_key_flag).then(|| self.passphrase.read_new());
        let passphrase = passphrase.transpose()?;
        // Dropping the future removes the temporary file.
        let result = tokio::select! {
            result = self.save(session, passphrase.as_ref(), output) => result,
            signal = terminate_signal() => Err(interrupted(signal)),
        };
        output.progress("");
        let (report, file) = result?;
        let finished = file.finish(&self.file);
        finished.map_err(|error| write_error(&self.file, &error))?;
        if report.lacks_keys() && !self.keys_kept_separately {
            return Err(CommandError::failed(format!(
                "saved {}, but its Secrets and private keys cannot be restored from it, because \
                 the mesh has no recovery key; run `skein snapshot key create FILE` once and save \
                 again, or pass --with-keys, or --keys-kept-separately if you back up a server's \
                 `data-keys` file with every snapshot",
                self.file.display()
            )));
        }
        if let Some(reason) = report.missing_key() {
            let file = self.file.display();
            return Err(CommandError::failed(format!("saved {file}, but {reason}")));
        }
        report.show(output)
    }
}

fn interrupted(signal: std::io::Result<&'static str>) -> CommandError {
    match signal {
        Ok(signal) => CommandError::failed(format!("interrupted by {signal}; nothing was saved")),
        Err(error) => CommandError::failed(format!("failed to listen for signals: {error}")),
    }
}

impl Save {
    fn check_target(&self) -> Result<(), CommandError> {
        let shown = self.file.display();
        if self.file.as_os_str() == "-" {
            return Err(CommandError::usage(
                "cannot write a snapshot to standard output, because it is verified after \
                 writing; name a file",
            ));
        }
        let Ok(found) = std::fs::symlink_metadata(&self.file) else {
            // A missing directory is reported when the file is created.
            return Ok(());
        };
        if !found.is_file() {
            return Err(CommandError::usage(format!(
                "{shown} exists and is not a regular file; choose another name"
            )));
        }
        if self.force {
            return Ok(());
        }
        Err(CommandError::failed(format!(
            "{shown} already exists; choose another name, or use --force to overwrite it"
        )))
    }

    async fn save(
        &self,
        session: &Session,
        passphrase: Option<&Passphrase>,
        output: &mut Output<'_>,
    ) -> Result<(SnapshotReport, ClosedFile), CommandError> {
        let mut all = Vec::new();
        let mut endpoints = session.endpoints().to_vec();
        // With --local, the order of the endpoints selects whose copy is saved.
        if !self.local
            && let Some(first) = session.store().select_endpoint().await
            && first < endpoints.len()
        {
            endpoints.rotate_left(first);
        }
        for endpoint in &endpoints {
            let client = session.client_for(endpoint)?;
            match self.save_from(&client, endpoint, passphrase, output).await {
                Ok(saved) => return Ok(saved),
                // Start over: snapshots of two nodes cannot be spliced.
                Err(SaveError::Unavailable(tried)) => all.extend(tried),
                Err(SaveError::Fatal(error)) => return Err(error),
            }
        }
        let mut error = CommandError::from(ClientError::Unavailable { tried: all });
        if !self.local && error.kind == ErrorKind::Unreachable {
            error.message += "; use --local to save the copy of a node that has no leader";
        }
        Err(error)
    }

    async fn save_from(
        &self,
        client: &Client,
        endpoint: &str,
        passphrase: Option<&Passphrase>,
        output: &mut Output<'_>,
    ) -> Result<(SnapshotReport, ClosedFile), SaveError> {
        if !self.local {
            // After a linearizable read, the node has every write acknowledged so far.
            let any = RangeRequest {
                key: vec![0].into(),
                count_only: true,
                ..Default::default()
            };
            client.range(any).await?;
        }
        // Before the download, so that a refusal does not waste it.
        let keys = match passphrase {
            Some(passphrase) => Some((self.data_keys(client).await?, passphrase)),
            None => None,
        };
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
        let mut file = blocking(move || file.close()).await.map_err(fatal)?;
        if let Some((keys, passphrase)) = keys {
            output.progress("adding the keys");
            let encrypted = passphrase.encrypt(&keys);
            let (download, target) = (file.path().to_owned(), self.file.clone());
            let archive = blocking(move || open_with(&download, &target, &keys)).await;
            let archive = archive.map_err(SaveError::Fatal)?;
            let copy = PartialFile::create(&self.file).map_err(fatal)?;
            let copy = copy_with_attachment(&archive, encrypted.into(), copy).map_err(fatal)?;
            // A mount may not remove a file that is still open.
            drop(archive);
            file = blocking(move || copy.close()).await.map_err(fatal)?;
        }
        output.progress("verifying");
        // Pass only the path, so that cancellation drops and removes the file immediately.
        let (unfinished, path) = (file.path().to_owned(), self.file.clone());
        let checked = blocking(move || SnapshotReport::read(&unfinished, &path, None)).await;
        Ok((checked.map_err(SaveError::Fatal)?, file))
    }

    async fn data_keys(&self, client: &Client) -> Result<DataKeyFile, SaveError> {
        let failed = |text| SaveError::Fatal(CommandError::failed(text));
        if let Some(file) = &self.data_key_file {
            return read_data_keys(file).map_err(SaveError::Fatal);
        }
        let call = |channel| async move { KeysClient::new(channel).export(ExportRequest {}).await };
        let text = client.read(call).await?.into_inner().data_keys;
        DataKeyFile::parse(&text).map_err(|error| failed(format!("the node's keys: {error}")))
    }
}

/// Opens the downloaded snapshot, if `keys` decrypt all of it.
fn open_with(download: &Path, target: &Path, keys: &DataKeyFile) -> Result<Archive, CommandError> {
    let (_, outline) = verify_archive(download).map_err(|error| unreadable(target, &error))?;
    if let Some(missing) = Undecryptable::find(&outline.0, Some(keys)).summary() {
        return Err(CommandError::failed(format!(
            "the data keys do not decrypt {missing}, so nothing was saved; use current keys, or \
             try again if the key is being rotated"
        )));
    }
    Archive::open(download).map_err(|error| unreadable(target, &error.into()))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(ended) => std::panic::resume_unwind(ended.into_panic()),
    }
}

fn write_error(path: &Path, error: &std::io::Error) -> CommandError {
    CommandError::failed(format!(
        "failed to write {}: {error}; free disk space, or choose another location",
        path.display()
    ))
}

/// Formats the progress line.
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
    fn formats_the_progress() {
        assert_eq!(progress(0, 0, "a:1"), "0 of 0 MiB from a:1, 0 %");
        let text = progress(3 << 20, 4 << 20, "a:1");
        assert_eq!(text, "3 of 4 MiB from a:1, 75 %");
    }
}
