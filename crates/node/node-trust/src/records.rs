//! Reading and writing [records](node_base::state::records) through the store.

use std::sync::Arc;

use node_base::blocking;
pub use node_base::state::records::{Change, Record, RecordSet, changed, get, list, sealing_name};
use proxy_config::PrivateKey;
use proxy_secrets::PrivateKeys;
use store_api::verdict::Proposed;
use store_mvcc::{Caller, Image};
use store_raft::Role;
use store_raft::Store;
use store_server::{CommandResponse, LeaderDeadline, Limits, StoreServer};
use tls::{LoadError, PemSource};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::secrets::data_keys::DataKeys;

impl DataKeys {
    /// Decrypts the secret of `record`, which is stored under `key`.
    ///
    /// # Errors
    /// It has none, or this node lacks the data key.
    pub fn open_record(&self, record: &Record, key: &str) -> Result<Arc<str>, LoadError> {
        let name = sealing_name(key);
        let error = |cause| {
            let remedy = "it is fetched if another server has it; otherwise restore `data-keys`";
            PemSource::inline("secret", &name.to_string(), "").error(cause, remedy)
        };
        match &record.secret {
            Some(secret) if self.can_open(secret) => self.open(&name, secret),
            Some(_) => Err(error(
                "this node does not have the data key that it is sealed under",
            )),
            None => Err(error("it is missing")),
        }
    }
}

/// A server's access to the records. Cheap to clone.
#[derive(Clone)]
pub struct Records {
    server: StoreServer,
    keys: DataKeys,
    limits: Limits,
}

impl Records {
    pub fn new(server: StoreServer, keys: DataKeys, limits: Limits) -> Self {
        Self {
            server,
            keys,
            limits,
        }
    }

    /// An image with every acknowledged change.
    ///
    /// # Errors
    /// `Unavailable` without a leader.
    pub async fn image(&self) -> Result<Image, Status> {
        let image = self.server.linearizable_image(self.deadline()).await;
        image.map_err(|status| Proposed::No.mark(status))
    }

    /// Waits for a leader, but not as long as the client of `call` does. A client that timed out
    /// would have to report an unknown outcome.
    ///
    /// # Errors
    /// `Unavailable` without a leader.
    pub async fn require_leader(&self, call: &MetadataMap) -> Result<(), Status> {
        let deadline = self.server.leader_deadline(call);
        let image = self.server.linearizable_image(deadline).await;
        image.map(drop).map_err(|status| Proposed::No.mark(status))
    }

    /// This server's newest image, which may be stale.
    pub fn local_image(&self) -> Image {
        self.server.store().image()
    }

    pub fn store(&self) -> &Store {
        self.server.store()
    }

    pub fn is_leader(&self) -> bool {
        self.server.store().status().role == Role::Leader
    }

    /// Seals the secret of the record `key`.
    ///
    /// # Errors
    /// `Unavailable` if no data key has been replicated within a few seconds.
    pub async fn seal(&self, key: &str, plaintext: &str) -> Result<PrivateKey, Status> {
        let (keys, name, plaintext) = (self.keys.clone(), sealing_name(key), plaintext.to_owned());
        let sealed = if self.is_leader() {
            blocking::run(move || keys.seal(&name, &plaintext)).await
        } else {
            blocking::run(move || keys.seal_on_follower(&name, &plaintext)).await
        };
        sealed.ok_or_else(|| {
            let text = "skein: the data key has not reached a majority of the servers yet";
            Proposed::No.mark(Status::unavailable(text))
        })
    }

    /// Commits `change`. Returns `false`, having changed nothing, if an expectation failed.
    ///
    /// # Errors
    /// As for any write; [`Proposed::of`] states whether it may still be committed.
    pub async fn commit(&self, change: Change) -> Result<bool, Status> {
        let (writer, command) = (self.server.writer(), change.into_command());
        let written = writer.submit(&Caller::Internal, command, self.deadline());
        Ok(matches!(written.await?.response, CommandResponse::Txn(txn) if txn.succeeded))
    }

    fn deadline(&self) -> LeaderDeadline {
        LeaderDeadline::internal(&self.limits)
    }
}
