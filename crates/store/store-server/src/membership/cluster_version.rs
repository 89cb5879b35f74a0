//! The cluster version: the newest version that every member supports.
//!
//! The leader raises it, and rejects commands that need a newer one. A member whose version is
//! unknown blocks the raise, and a member that is down counts with the version it last ran.
//!
//! A new mesh, and one that an older release has stored, start below [`Version::FLOOR`]. The leader
//! holds back their clients' writes until it has raised the version.

use std::sync::Arc;
use std::time::Duration;

use lifecycle::Shutdown;
use model::Version;
use model::reason::Reason;
use store_api::verdict::{Proposed, with_reason};
use store_mvcc::{AgreedVersion, Command, Image, ImportStep, Proposal, SetVersionOp};
use store_raft::{Member, RaftStatus, Role, Store};
use tokio::sync::Mutex;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::{Code, Status};

use crate::alarms;
use crate::membership::autopilot::Liveness;
use crate::request::error::WriteError;

/// How often the leader checks the members' versions.
const INTERVAL: Duration = Duration::from_millis(500);
/// How often it checks them while a write waits.
const HELD_INTERVAL: Duration = Duration::from_millis(20);
/// How long a write waits for the floor. It allows for one failed poll of a member's peer port.
const HOLD_TIMEOUT: Duration = Duration::from_secs(3);

/// Maintains and enforces the cluster version.
#[derive(Clone)]
pub(crate) struct ClusterVersion {
    store: Store,
    liveness: Arc<dyn Liveness>,
    /// Held by the one waiting write that tries to raise the version.
    raising: Arc<Mutex<()>>,
}

impl ClusterVersion {
    pub(crate) fn new(store: Store, liveness: Arc<dyn Liveness>) -> Self {
        Self {
            store,
            liveness,
            raising: Arc::default(),
        }
    }

    /// Raises the cluster version while this node is the leader. Runs until shutdown.
    pub(crate) async fn run(self, mut shutdown: Shutdown) {
        let mut ticker = interval(INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticker.tick() => {}
                () = shutdown.requested() => return,
            }
            self.raise().await;
        }
    }

    /// Holds back `command` until the cluster version has reached the floor.
    ///
    /// # Errors
    /// The version cannot rise, or this node no longer leads. Nothing was proposed.
    pub(crate) async fn wait_for_floor(&self, command: &Command) -> Result<(), WriteError> {
        if self.has_reached_floor() || passes_below_floor(command) {
            return Ok(());
        }
        // Boxed, because every write moves this future several times.
        match Box::pin(timeout(HOLD_TIMEOUT, self.raise_to_floor())).await {
            Ok(result) => result,
            Err(_) => Err(WriteError::Final(Proposed::No.mark(self.below_floor()))),
        }
    }

    fn has_reached_floor(&self) -> bool {
        self.store.check_image(Image::cluster_version) >= Version::FLOOR
    }

    async fn raise_to_floor(&self) -> Result<(), WriteError> {
        let _raising = self.raising.lock().await;
        while !self.has_reached_floor() {
            let status = self.store.status();
            if status.role != Role::Leader || !status.quorum {
                return Err(WriteError::NotLeader(None));
            }
            self.raise().await;
            if !self.has_reached_floor() {
                sleep(HELD_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Explains what keeps the cluster version below the floor.
    fn below_floor(&self) -> Status {
        let (image, status) = (self.store.image(), self.store.status());
        let names = |is_selected: fn(Option<Version>) -> bool| {
            let selected = members(&status).filter(|member| is_selected(self.version_of(member)));
            Vec::from_iter(selected.map(|member| member.name.as_str())).join(", ")
        };
        let older = names(|version| version.is_some_and(|known| known < Version::FLOOR));
        let unknown = names(|version| version.is_none());
        let (code, remedy) = if image.meta().version.is_some_and(|agreed| agreed.downgrade) {
            let remedy = "end the downgrade with `skein downgrade cancel`".to_owned();
            (Code::FailedPrecondition, remedy)
        } else if !older.is_empty() {
            (Code::FailedPrecondition, format!("upgrade {older}"))
        } else if !unknown.is_empty() {
            let remedy = format!("start or remove {unknown}, whose version is unknown");
            (Code::Unavailable, remedy)
        } else {
            (Code::Unavailable, "try again in a moment".to_owned())
        };
        let (floor, mesh) = (Version::FLOOR, image.cluster_version());
        let message = format!(
            "skein: writes need cluster version {floor} or newer; the cluster version is {mesh}: \
             {remedy}"
        );
        with_reason(Reason::ClusterVersion, Status::new(code, message))
    }

    async fn raise(&self) {
        let status = self.store.status();
        if status.role != Role::Leader || !status.quorum {
            return;
        }
        let agreed = self.store.image().meta().version;
        let Some(op) = next(
            agreed,
            members(&status).map(|member| self.version_of(member)),
        ) else {
            return;
        };
        let proposal = Proposal::internal(Command::SetClusterVersion(op));
        match self.store.propose(&proposal).await.map(|it| it.result) {
            Ok(Ok(_)) => tracing::info!(version = %op.version, "set the cluster version"),
            // The next round starts from the current state.
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to set the cluster version; retrying")
            }
            Err(error) => tracing::warn!(%error, "failed to set the cluster version; retrying"),
        }
    }

    /// Checks that the cluster version supports `command`.
    ///
    /// # Errors
    /// `FailedPrecondition`, naming the nodes to upgrade, or those that are too new for a
    /// downgrade.
    pub(crate) fn check_command(&self, command: &Command) -> Result<(), Status> {
        if let Command::SetClusterVersion(op) = command
            && op.downgrade
        {
            return self.check_downgrade(op.version);
        }
        let since = command.since();
        if since <= Version::FLOOR {
            return Ok(());
        }
        let mesh = self.store.image().cluster_version();
        if since <= mesh {
            return Ok(());
        }
        let status = self.store.status();
        let older = members(&status)
            .filter(|member| {
                self.version_of(member)
                    .is_none_or(|version| version < since)
            })
            .map(|member| member.name.as_str());
        Err(too_new(command.name(), since, mesh, older))
    }

    fn check_downgrade(&self, target: Version) -> Result<(), Status> {
        let status = self.store.status();
        let is_too_new = |member: &&Member| {
            self.version_of(member)
                .is_some_and(|it| !it.is_compatible_with(target))
        };
        let newer: Vec<&str> = members(&status)
            .filter(is_too_new)
            .map(|member| member.name.as_str())
            .collect();
        if newer.is_empty() {
            return Ok(());
        }
        Err(Proposed::No.mark(Status::failed_precondition(format!(
            "skein: a downgrade to version {target} needs every node within one minor version of \
             it: first finish the upgrade, or roll back {}",
            newer.join(", ")
        ))))
    }

    /// Checks that a node of `version` can become a member.
    ///
    /// # Errors
    /// The cause and the remedy.
    pub(crate) fn check_node(&self, version: Version) -> Result<(), String> {
        let (mesh, fits) = match self.store.image().meta().version {
            // The replacement of a lost member must be able to join, or the version could not rise.
            Some(agreed) if agreed.version < Version::FLOOR && version == self.store.version() => {
                return Ok(());
            }
            // The log that the node would receive has entries that the older version cannot apply.
            Some(agreed) if agreed.downgrade && version.previous() != Some(agreed.version) => {
                return Err(format!(
                    "a downgrade to version {} is in progress: start the new node with the next \
                     minor version, then downgrade it like the others",
                    agreed.version
                ));
            }
            Some(agreed) => (agreed.version, version.is_compatible_with(agreed.version)),
            None => {
                let local = self.store.version();
                (
                    local,
                    version.is_compatible_with(local) || local.is_compatible_with(version),
                )
            }
        };
        if fits {
            return Ok(());
        }
        let remedy = if version < mesh {
            format!("run version {mesh} or the next minor version on the new node")
        } else {
            "first upgrade the members, one minor version at a time".to_owned()
        };
        Err(format!(
            "the joining node runs version {version}, but the cluster version is {mesh}: \
             {remedy}"
        ))
    }

    fn version_of(&self, member: &Member) -> Option<Version> {
        if member.id == self.store.id() {
            Some(self.store.version())
        } else {
            self.liveness.version(member.id)
        }
    }
}

/// Whether holding back `command` would do harm, although it needs no newer version.
fn passes_below_floor(command: &Command) -> bool {
    match command {
        // Leases still expire.
        Command::KeepAlive(_) => true,
        // A downgrade pins the version until it is cancelled.
        Command::SetClusterVersion(op) => !op.downgrade,
        // An import or an alarm can block the removal of a lost member.
        Command::Import(op) => op.step == ImportStep::Abort,
        Command::Delete(_) => alarms::is_change(command),
        _ => false,
    }
}

fn members(status: &RaftStatus) -> impl Iterator<Item = &Member> {
    status.voters.iter().chain(status.learners.iter())
}

/// The next change of the cluster version, if any: up to the oldest member's version, or out of a
/// downgrade once no member is newer.
fn next(
    agreed: Option<AgreedVersion>,
    mut members: impl Iterator<Item = Option<Version>>,
) -> Option<SetVersionOp> {
    let first = members.next()??;
    let (oldest, newest) = members.try_fold((first, first), |(oldest, newest), version| {
        let version = version?;
        Some((oldest.min(version), newest.max(version)))
    })?;
    let due = match agreed {
        None => true,
        Some(agreed) if agreed.downgrade => newest == agreed.version,
        Some(agreed) => oldest > agreed.version,
    };
    due.then_some(SetVersionOp {
        version: oldest,
        downgrade: false,
    })
}

fn too_new<'a>(
    feature: &str,
    since: Version,
    mesh: Version,
    older: impl Iterator<Item = &'a str>,
) -> Status {
    let older: Vec<&str> = older.collect();
    let remedy = if older.is_empty() {
        "try again in a moment, or cancel the downgrade".to_owned()
    } else {
        format!("upgrade {}", older.join(", "))
    };
    Proposed::No.mark(Status::failed_precondition(format!(
        "skein: {feature} needs every node at version {since} or newer; the cluster version is \
         {mesh}: {remedy}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v(minor: u16) -> Version {
        Version { major: 0, minor }
    }

    fn agreed(minor: u16, downgrade: bool) -> Option<AgreedVersion> {
        let version = v(minor);
        Some(AgreedVersion { version, downgrade })
    }

    fn step(now: Option<AgreedVersion>, members: &[u16]) -> Option<Version> {
        // 0 stands for a member whose version is unknown.
        let members = members.iter().map(|minor| (*minor > 0).then(|| v(*minor)));
        let op = next(now, members)?;
        assert!(!op.downgrade);
        Some(op.version)
    }

    #[test]
    fn rises_to_the_version_of_the_oldest_member() {
        assert_eq!(step(None, &[1, 1, 1]), Some(v(1)));
        assert_eq!(step(None, &[3, 2, 3]), Some(v(2)));
        assert_eq!(step(agreed(1, false), &[1, 1, 1]), None);
        assert_eq!(step(agreed(1, false), &[2, 1, 2]), None);
        assert_eq!(step(agreed(1, false), &[2, 2, 2]), Some(v(2)));
        assert_eq!(step(agreed(2, false), &[2, 1, 2]), None, "never down");
    }

    #[test]
    fn a_member_of_unknown_version_blocks_the_raise() {
        assert_eq!(step(None, &[1, 0, 1]), None);
        assert_eq!(step(agreed(1, false), &[2, 2, 0]), None);
        assert_eq!(step(agreed(1, false), &[]), None);
    }

    #[test]
    fn a_downgrade_lasts_until_no_member_is_newer() {
        assert_eq!(step(agreed(1, true), &[2, 2, 2]), None);
        assert_eq!(step(agreed(1, true), &[1, 1, 2]), None);
        assert_eq!(step(agreed(1, true), &[1, 0, 1]), None);
        assert_eq!(step(agreed(1, true), &[1, 1, 1]), Some(v(1)));
    }

    #[test]
    fn the_error_names_the_feature_the_versions_and_the_old_nodes() {
        let refused = too_new("a lease", v(3), v(2), ["n1", "n2"].into_iter());
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert_eq!(
            refused.message(),
            "skein: a lease needs every node at version 0.3 or newer; the cluster version is \
             0.2: upgrade n1, n2"
        );
        assert_eq!(Proposed::of(&refused), Some(Proposed::No));
    }
}
