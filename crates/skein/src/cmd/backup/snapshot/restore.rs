//! `skein snapshot restore`: a file becomes the data directory of a new mesh's first node.
//!
//! Owns the command's form. Never touches a directory that holds something.

use std::io::{self, Write};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use model::{CONFIG_PREFIX, MeshId, NodeId};
use node::DataKeyFile;
use proxy_config::resource::Spec;
use proxy_config::{ResourceId, parse_value};
use serde::Serialize;
use store_mvcc::{Image, KeyRange};
use store_raft::{RestoreError, restore_with};

use super::unreadable;
use crate::cmd::backup::root_password::{self, ResetRootPassword};
use crate::error::{CommandError, ErrorKind};
use crate::output::{Format, Output, Report};

/// The options of `skein snapshot restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// What `skein snapshot save` wrote
    file: PathBuf,
    /// The data directory to make: absent or empty
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Begin so many revisions later, without history: nobody who saw what came after the file meets
    /// a revision that he knows
    #[arg(long, value_name = "N")]
    bump_revision: Option<NonZeroU32>,
    /// The file `data-keys` of any node of the mesh that FILE is from: without it, no private key of a
    /// Secret in FILE can be opened again
    #[arg(long, value_name = "FILE")]
    data_key_file: Option<PathBuf>,
    #[command(flatten)]
    root_password: ResetRootPassword,
    /// How to write the result and errors
    #[arg(
        short,
        long,
        value_name = "text|json",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub(super) output: Format,
}

/// What `snapshot restore` answers.
#[derive(Debug, Serialize)]
struct RestoreReport {
    file: String,
    data_dir: String,
    mesh_id: MeshId,
    node_id: NodeId,
    restored_mesh_id: Option<MeshId>,
    revision: i64,
    config_revision: u64,
    keys: usize,
    leases: usize,
    secrets_without_key: Vec<String>,
    root_password_reset: bool,
}

/// The Secrets whose private keys nobody in the new mesh can open.
fn without_key(image: &Image, keys: Option<&DataKeyFile>) -> Vec<String> {
    let can_open = |id: &str| keys.is_some_and(|keys| keys.has(id));
    let config = KeyRange::prefix(CONFIG_PREFIX);
    let closed = image.live(&config).filter_map(|entry| {
        let key = str::from_utf8(&entry.key).ok()?;
        let id = ResourceId::from_key(key).filter(|id| id.kind == proxy_config::Kind::Secret)?;
        let secret = parse_value(key, &entry.value).ok()?;
        let Spec::Secret(spec) = secret.spec else {
            return None;
        };
        let private_key = spec.private_key?;
        let (data_key, _) = private_key.sealed()?;
        (!can_open(data_key)).then(|| id.to_string())
    });
    closed.collect()
}

impl Restore {
    pub(super) fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let keys = self.data_key_file.as_deref().map(DataKeyFile::read);
        let keys = keys.transpose();
        let keys =
            keys.map_err(|error| CommandError::failed(format!("--data-key-file: {error}")))?;
        // Before the directory is one that a node starts on: without its keys it is none.
        let add = |dir: &Path| match &keys {
            Some(keys) => keys.add_to(dir).map_err(io::Error::other),
            None => Ok(()),
        };
        let new_password = self.root_password.read()?;
        let root_password_reset = new_password.is_some();
        let edit = |image: Image| match new_password {
            Some(password) => {
                let auth = password.set_in(image.auth());
                image.with_auth(auth)
            }
            None => image,
        };
        let restored = restore_with(&self.file, &self.data_dir, self.bump_revision, edit, add);
        let (identity, info, image) = restored.map_err(|error| match error {
            RestoreError::Archive(error) => unreadable(&self.file, &error),
            RestoreError::Version(text) => CommandError::new(
                ErrorKind::Refused,
                format!("{}: {text}", self.file.display()),
            ),
            error => CommandError::failed(error.to_string()),
        })?;
        let secrets_without_key = without_key(&image, keys.as_ref());
        output.show(&RestoreReport {
            file: self.file.display().to_string(),
            data_dir: self.data_dir.display().to_string(),
            mesh_id: identity.mesh_id,
            node_id: identity.node_id,
            restored_mesh_id: info.mesh_id,
            revision: image.revision(),
            config_revision: image.config_revision().0,
            keys: image.len(),
            leases: image.lease_count(),
            secrets_without_key,
            root_password_reset,
        })
    }
}

impl Report for RestoreReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "restored {} keys and {} leases at revision {}, config revision {}",
            self.keys, self.leases, self.revision, self.config_revision
        )?;
        writeln!(
            out,
            "{} is now node {}, the only member of the new mesh {}",
            self.data_dir, self.node_id, self.mesh_id
        )?;
        if self.root_password_reset {
            writeln!(out, "{}", root_password::RESET_NOTICE)?;
        }
        if !self.secrets_without_key.is_empty() {
            writeln!(
                out,
                "The private keys of these Secrets cannot be opened, as data keys are in no snapshot: {}.",
                self.secrets_without_key.join(", "),
            )?;
            writeln!(
                out,
                "Remove {} and restore again with --data-key-file and a node's file `data-keys`, or apply \
                 these Secrets again.",
                self.data_dir
            )?;
        }
        writeln!(
            out,
            "Next: start it with `skein node --data-dir {} …` and wait until `skein status` knows it.",
            self.data_dir
        )?;
        out.write_all(
            b"Then start the others on empty data directories, with --join: they get all of it from here.\n\
             Restore on this machine only: the same file elsewhere makes another mesh.\n",
        )
    }
}
