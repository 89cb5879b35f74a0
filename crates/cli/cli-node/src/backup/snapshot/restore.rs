//! `skein snapshot restore`: creates the data directory of a new mesh's first node from a snapshot.
//!
//! A non-empty directory is never modified.

mod report;

use std::io;
use std::path::{Path, PathBuf};

use cli_base::error::CommandError;
use cli_base::output::{Format, Output};
use mesh_identity::RecoveryKey;
use model::{Host, NodeName};
use node_base::options::fleet::AdvertisedHost;
use node_config::staging::record::rollout_after_restore;
use node_trust::identity::restore::new_ca::NewCa;
use node_trust::identity::restore::{
    IdentityRestoreError, RestoreOptions, RestoredServer, count_agents, has_builtin_ca,
};
use node_trust::secrets::data_keys::DataKeyFile;
use node_trust::secrets::missing::Undecryptable;
use store_raft::{ArchiveInfo, RestoreError, create_cluster, prepare_restore, read_archive};

use self::report::{Agents, RestoreReport};
use super::passphrase::PassphraseSource;
use super::status::unreadable;
use super::unlock::{advice, open_envelope, read_data_keys, read_recovery_key, refused};
use crate::backup::root_password::ResetRootPassword;
use crate::node::{act_as_owner, host_name};

/// Create the first node of a new mesh from a snapshot file
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein snapshot restore nightly.skein --data-dir /var/lib/skein --recovery-key-file recovery.key
  skein snapshot restore nightly.skein --data-dir drill --recovery-key-file recovery.key --copy
  skein snapshot restore nightly.skein --data-dir /var/lib/skein --new-ca   # the keys are lost
  skein node --data-dir /var/lib/skein …    # then start it
  skein node --join 10.0.0.1:7946 …         # and the others, with empty data directories

Restore on one machine only; the others replicate from it. Keys, history, config and leases
with their remaining TTL are restored; the membership is not. An invalid file is refused with exit
code 3 before the directory is touched, and a non-empty directory is never modified.

If the snapshot lists agents, pass --take-over when their mesh is lost, and --copy otherwise.")]
pub struct Restore {
    /// Snapshot file
    file: PathBuf,
    /// Data directory to create; must be absent or empty
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Advance the revision by exactly N, and compact all history
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..1 << 52))]
    bump_revision: Option<i64>,
    /// The recovery key (`-` for standard input), which decrypts the CA and the Secrets
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data_key_file", "passphrase_file"])]
    recovery_key_file: Option<PathBuf>,
    /// A server's `data-keys` file from the time of the snapshot, if that was saved without a
    /// recovery key and without --with-keys
    #[arg(long, value_name = "FILE")]
    data_key_file: Option<PathBuf>,
    /// Restore even if the keys are lost: create a new CA, and discard all identities and tokens
    #[arg(long)]
    new_ca: bool,
    /// Leave the agents to the original mesh, for a drill or a test environment
    #[arg(long)]
    copy: bool,
    /// Make the snapshot's agents switch to the restored mesh, because their own is lost
    #[arg(long, conflicts_with = "copy")]
    take_over: bool,
    /// The restored server's name, in a mesh with the built-in CA [default: the host name]
    #[arg(long)]
    name: Option<NodeName>,
    /// The host that it advertises, in a mesh with the built-in CA [default: detected at each start]
    #[arg(long, value_name = "HOST")]
    advertise: Option<Host>,
    #[command(flatten)]
    passphrase: PassphraseSource,
    #[command(flatten)]
    root_password: ResetRootPassword,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "text|json|yaml",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub(super) output: Format,
}

impl Restore {
    /// A drill must not recruit production's agents by accident. A new CA discards them all.
    fn check_agents(&self, agents: usize) -> Result<(), CommandError> {
        if agents == 0 || self.copy || self.take_over || self.new_ca {
            return Ok(());
        }
        let noun = if agents == 1 { "agent" } else { "agents" };
        Err(refused(
            &self.file,
            format!(
                "the snapshot lists {agents} {noun}, which would switch to the restored mesh; pass \
                 --take-over if the original mesh is lost, or --copy for a drill or a test"
            ),
        ))
    }

    /// The keys from `--data-key-file`, or else those in the snapshot.
    fn data_keys(
        &self,
        info: &ArchiveInfo,
        recovery_key: Option<&RecoveryKey>,
    ) -> Result<Option<DataKeyFile>, CommandError> {
        match (recovery_key, &self.data_key_file, &info.attachment) {
            (Some(key), _, _) => open_envelope(&self.file, info, key),
            (_, Some(file), _) => read_data_keys(file).map(Some),
            (_, _, Some(encrypted)) if !self.new_ca || self.passphrase.is_given() => {
                self.passphrase.read()?.decrypt(encrypted).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Why the data keys were not enough, and which would be.
    fn key_advice(&self, info: &ArchiveInfo) -> String {
        let advice = advice(info, self.recovery_key_file.is_some());
        match &self.data_key_file {
            Some(file) => format!(
                "the keys in {} are obsolete, too new or from another mesh (they change with each \
                 rotation, and when a server is removed); {advice}",
                file.display()
            ),
            None => advice,
        }
    }

    fn server_options<'a>(
        &self,
        recovery_key: Option<&'a RecoveryKey>,
    ) -> Result<RestoreOptions<'a>, CommandError> {
        let default_route = || node_base::net::routes::default_route_ip().map(Host::Ip);
        let host = self.advertise.clone().or_else(default_route);
        let is_detected = self.advertise.is_none();
        Ok(RestoreOptions {
            name: self.name.clone().map_or_else(host_name, Ok)?,
            advertise: host.map(|host| AdvertisedHost { host, is_detected }),
            recovery_key: recovery_key.filter(|_| !self.new_ca),
            is_copy: self.copy,
        })
    }

    fn identity_error(&self, info: &ArchiveInfo, error: &IdentityRestoreError) -> CommandError {
        let reason = match error {
            IdentityRestoreError::NoDataKey => format!(
                "{error}; {}. If the keys are lost, --new-ca restores everything that is not secret",
                self.key_advice(info)
            ),
            _ => error.to_string(),
        };
        refused(&self.file, reason)
    }

    fn error(&self, error: RestoreError) -> CommandError {
        match error {
            RestoreError::Version(text) => refused(&self.file, text),
            error => CommandError::failed(error.to_string()),
        }
    }

    pub(super) fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let new_password = self.root_password.read()?;
        let root_password_reset = new_password.is_some();
        let recovery_key = self.recovery_key_file.as_deref().map(read_recovery_key);
        let recovery_key = recovery_key.transpose()?;
        let read = read_archive(&self.file);
        let (info, mut image) = read.map_err(|error| unreadable(&self.file, &error))?;
        let agents = count_agents(&image);
        self.check_agents(agents)?;
        let mut keys = self.data_keys(&info, recovery_key.as_ref())?;
        if let Some(password) = new_password {
            let auth = password.set_in(image.auth());
            image = image.with_auth(auth);
        }
        let revision = image.revision() + self.bump_revision.unwrap_or(0);
        image = prepare_restore(image, self.bump_revision).map_err(|error| self.error(error))?;
        let identity_error = |error| self.identity_error(&info, &error);
        let mut lost = None;
        if self.new_ca {
            let new = NewCa::new(&image, keys).map_err(identity_error)?;
            (image, keys, lost) = (new.image, Some(new.keys), Some(new.lost));
        } else if recovery_key.is_some() && has_builtin_ca(&image) {
            // The former servers are removed, and their disks hold the old data keys.
            keys = keys.map(DataKeyFile::with_new_key);
        }
        let server = has_builtin_ca(&image).then(|| {
            let options = self.server_options(recovery_key.as_ref())?;
            RestoredServer::new(image.clone(), keys.as_ref(), options).map_err(identity_error)
        });
        let server = server.transpose()?;
        let image = server.as_ref().map_or(image, |server| server.image.clone());
        // Runs before the directory is marked complete, so that no node can start without the keys.
        let add = |dir: &Path| {
            let added = keys.iter().try_for_each(|keys| keys.add_to(dir));
            added.map_err(io::Error::other)?;
            let saved = server.iter().try_for_each(|it| it.save_credentials(dir));
            saved.map_err(io::Error::other)
        };
        act_as_owner(&self.data_dir)?;
        let created = create_cluster(&image, info.index, &self.data_dir, add);
        let identity = created.map_err(|error| self.error(error))?;
        let secrets_without_key = Undecryptable::find(&image, keys.as_ref()).secrets;
        output.show(&RestoreReport {
            file: self.file.display().to_string(),
            data_dir: self.data_dir.display().to_string(),
            mesh_id: identity.mesh_id,
            node_id: identity.node_id,
            restored_mesh_id: info.mesh_id,
            revision,
            new_revision: image.revision(),
            config_revision: image.config_revision().0,
            keys: image.visible_len(),
            leases: image.lease_count(),
            secrets_without_key,
            root_password_reset,
            builtin_ca: server.is_some(),
            active_rollout: rollout_after_restore(&image),
            lost,
            key_advice: self.key_advice(&info),
            agents: (agents > 0).then_some(if self.copy {
                Agents::Left
            } else {
                Agents::TakenOver
            }),
        })
    }
}
