//! The part of this node's report that holds its tests for `skein doctor`.

mod disks;
mod mounts;
mod ports;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::{join_all, join3};
use mesh_report::report::{Backup, Checkup, Report, ReportRequest};
use model::reason::Explanation;
use node_base::state::info::NodeInfo;
use node_mesh::backup::{BackupStats, RESERVED_BYTES, Restorable};
use node_mesh::reports::ReportPart;
use proxy_server::ProxyServer;
use tokio::runtime::Handle;

use self::disks::Directory;
pub use self::ports::AddressBook;
use crate::status::board::unix_seconds;

/// The time for each test. It allows one lost SYN, and ends before the server stops waiting.
const TEST_TIMEOUT: Duration = Duration::from_millis(1300);
/// The space for small files, such as credentials and the last-known-good config.
const SMALL_FILES_BYTES: u64 = 1 << 20;
/// The most access logs that are reported.
const LOG_ERRORS_MAX: usize = 8;

/// The sources of a checkup.
pub struct CheckupPart {
    info: Arc<NodeInfo>,
    proxy: Arc<ProxyServer>,
    backups: Arc<BackupStats>,
    addresses: AddressBook,
    directories: Vec<Directory>,
}

impl ReportPart for CheckupPart {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        let Some(targets) = &request.checkup else {
            return;
        };
        // Both directories hold snapshots of the store.
        let snapshot_bytes = self
            .addresses
            .store
            .get()
            .map_or(0, |store| store.image().resident_bytes());
        let disks = join_all(
            self.directories
                .iter()
                .map(|it| it.clone().measure(snapshot_bytes, TEST_TIMEOUT)),
        );
        let known = self.addresses.look_up(targets).into_iter();
        let dials =
            join_all(known.map(|(target, address)| ports::dial(target, address, TEST_TIMEOUT)));
        let info = Arc::clone(&self.info);
        let hung = async move { mounts::unresponsive(&info.options, TEST_TIMEOUT).await };
        // A task, because timers on this thread would panic if the runtime shut down.
        let tests = tokio::spawn(join3(dials, disks, hung));
        let Ok((dials, disks, hung)) = Handle::current().block_on(tests) else {
            return;
        };
        report.checkup = Some(Checkup {
            dials: dials.into_iter().flatten().collect(),
            disks: disks.into_iter().flatten().chain(hung).collect(),
            log_errors: self.log_errors(),
            backup: self.backup(),
            login_errors: self.proxy.login_errors(),
        });
    }
}

impl CheckupPart {
    pub fn new(
        info: Arc<NodeInfo>,
        proxy: Arc<ProxyServer>,
        backups: Arc<BackupStats>,
        addresses: AddressBook,
    ) -> Self {
        let options = &info.options;
        let default_segment = store_disk::WalOptions::default().segment_bytes;
        let next_segment = match info.is_agent() {
            true => 0,
            false => options.wal_segment_bytes.unwrap_or(default_segment),
        };
        let data = Directory::of_data(&options.data_dir, SMALL_FILES_BYTES + next_segment);
        let snapshots = options
            .snapshots
            .iter()
            .map(|it| Directory::new("snapshot", &it.dir, RESERVED_BYTES));
        let directories = std::iter::once(data).chain(snapshots).collect();
        Self {
            info,
            proxy,
            backups,
            addresses,
            directories,
        }
    }

    fn log_errors(&self) -> Vec<String> {
        let describe =
            |kind, path, error| format!("its {kind} log {path} cannot be written: {error}");
        let access = self
            .proxy
            .failing_access_logs()
            .into_iter()
            .take(LOG_ERRORS_MAX);
        let audit = self
            .info
            .audit
            .failure()
            .map(|it| describe("audit", it.path, it.error));
        access
            .map(|it| describe("access", it.path, it.error))
            .chain(audit)
            .collect()
    }

    fn backup(&self) -> Option<Backup> {
        let (status, now) = (self.backups.status()?, unix_seconds(SystemTime::now()));
        let unrestorable = status.last.as_ref().and_then(|it| match &it.restorable {
            Restorable::Yes => None,
            Restorable::No(Explanation { cause, remedy }) => Some(Explanation::new(
                format!("{}: {cause}", it.path.display()),
                remedy,
            )),
        });
        Some(Backup {
            interval_secs: status.interval.as_secs(),
            age_secs: status
                .last
                .as_ref()
                .map(|it| now.saturating_sub(it.saved_unix)),
            has_recovery_key: status.last.iter().any(|it| it.has_recovery_key),
            unrestorable: unrestorable.as_ref().map(ToString::to_string),
            unrestorable_parts: unrestorable,
            error: status.error,
        })
    }
}
