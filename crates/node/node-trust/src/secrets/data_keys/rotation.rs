//! Data key rotation: the leader reseals all Secrets, those in the config history too, and all
//! records. Then every node reseals its own previous configs, and purges the retired key.
//!
//! A node purges a key once nothing that it holds is sealed under it. There is no coordinator: the
//! current leader does whatever remains, so a rotation survives the failure of any node.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use model::CONFIG_PREFIX;
use node_base::blocking;
use node_base::last_known_good::{LastKnownGood, previous};
use node_base::state::info::NodeInfo;
use node_base::state::records::{self, Change, Record};
use node_base::state::saved_certificates;
use proxy_config::{Kind, PrivateKey, ResourceId, parse_value};
use proxy_secrets::PrivateKeys;
use store_mvcc::{
    Caller, Command, Compare, CompareResult, CompareTarget, Image, KeyRange, Op, PutOp,
    SharedKeyValue, TxnOp, config_history,
};
use store_server::{LeaderDeadline, StoreServer};

use super::ring::DataKey;
use super::{DataKeyError, DataKeys};

/// How often to check for remaining work during a rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest back-off while a key cannot be purged.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long a retired key must be unused before it is purged. A write that was sealed under it may
/// still be in flight, but not for longer than a request timeout.
const UNUSED_FOR: Duration = Duration::from_secs(15);

impl DataKeys {
    /// Starts a rotation and returns the id of the new key. [`Rotation`] does the rest.
    ///
    /// # Errors
    /// The ring cannot be rotated or saved. It is left unchanged.
    pub fn rotate(&self) -> Result<Box<str>, DataKeyError> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = since.unwrap_or_default().as_millis();
        let mut id = None;
        self.update(|ring| {
            ring.rotate(u64::try_from(now).unwrap_or(u64::MAX))?;
            id = ring.newest().map(|key| key.id().into());
            Ok(())
        })?;
        let id: Box<str> = id.expect("the ring has a new key");
        tracing::info!(%id, "generated a new data key; Secrets will be resealed");
        Ok(id)
    }

    /// The PEM of a private key that needs sealing: it is in plaintext, or sealed under a retired
    /// key.
    pub(crate) fn plaintext_to_seal(
        &self,
        secret: &proxy_config::compiled::ResourceName,
        key: &PrivateKey,
    ) -> Option<Arc<str>> {
        if let Some(pem) = key.pem() {
            return Some(pem.clone());
        }
        let (id, _) = key.sealed()?;
        let is_retired = self.state().ring.is_retired(id);
        is_retired.then(|| self.open(secret, key).ok()).flatten()
    }

    /// Whether this key-value is a Secret that is still sealed under a retired key.
    fn needs_resealing(&self, key: &str, value: &[u8]) -> bool {
        if ResourceId::from_key(key).is_none_or(|id| id.kind != Kind::Secret) {
            return false;
        }
        let Ok(secret) = parse_value(key, value) else {
            return false;
        };
        secret.any_sealed_part(|name, part| self.plaintext_to_seal(name, part).is_some())
    }

    /// One command for each record in `image` that needs resealing. Without a sealing key, the
    /// command is empty: it only shows that work remains.
    fn reseal_records(&self, image: &Image) -> Vec<Command> {
        let sealing = self.state().sealing.clone();
        let reseal = |(key, record): (String, Record)| {
            let name = records::sealing_name(&key);
            let plaintext = self.plaintext_to_seal(&name, record.secret.as_ref()?)?;
            let mut change = Change::new().expect(&key, record.revision);
            if let Some(sealing) = &sealing {
                change = change.put(&key, &record.value, Some(sealing.seal(&name, &plaintext)));
            }
            Some(change.into_command())
        };
        let all = records::list(image, "");
        all.into_iter().filter_map(reseal).collect()
    }

    /// One command for each Secret in the config history that needs resealing. Without a sealing
    /// key, the command is empty, as for a record.
    fn reseal_history(&self, image: &Image) -> Vec<Command> {
        let sealing = self.state().sealing.clone();
        let reseal = |kv: &SharedKeyValue| {
            let key = config_history::config_key(kv.key())?;
            let key = String::from_utf8_lossy(&key);
            if !self.needs_resealing(&key, kv.value()) {
                return None;
            }
            let Some(sealing) = &sealing else {
                return Some(Command::Txn(TxnOp::default()));
            };
            Some(replace(kv, self.resealed(sealing, &key, kv.value())?))
        };
        let (oldest, newest) = (image.oldest_config_revision(), image.config_revision());
        let range = config_history::previous_values(oldest, newest);
        image.live(&range).filter_map(reseal).collect()
    }

    /// A stored Secret under `sealing`. Equal Secrets stay equal, which is how a node recognizes
    /// that one config repeats another.
    fn resealed(&self, sealing: &DataKey, key: &str, value: &[u8]) -> Option<Bytes> {
        let mut secret = parse_value(key, value).ok()?;
        for (name, part) in secret.sealed_parts_mut() {
            if let Some(plaintext) = self.plaintext_to_seal(&name, part) {
                *part = sealing.seal_deterministically(&name, &plaintext);
            }
        }
        Some(secret.canonical_json().into())
    }

    /// Reseals the configs to which a pin or a quarantine can return. Only this node reads them, so
    /// it need not wait until the newest key is replicated. Blocks.
    fn reseal_previous_configs(&self, data_dir: &Path) -> std::io::Result<()> {
        let newest = self.state().ring.newest().cloned();
        previous::rewrite(data_dir, |key, value| {
            let value = value.as_bytes();
            let sealing = newest
                .as_ref()
                .filter(|_| self.needs_resealing(key, value))?;
            String::from_utf8(self.resealed(sealing, key, value)?.to_vec()).ok()
        })
    }

    /// One command for each Secret and record in `image` that needs resealing.
    fn reseal_commands(&self, image: &Image) -> Vec<Command> {
        let config = KeyRange::prefix(CONFIG_PREFIX);
        let kvs = image.live(&config);
        let stale =
            kvs.filter(|kv| self.needs_resealing(&String::from_utf8_lossy(kv.key()), kv.value()));
        // Put the same value again: admission reseals it under the current key.
        let commands = stale.map(|kv| replace(kv, kv.shared_value()));
        let commands = commands.chain(self.reseal_history(image));
        commands.chain(self.reseal_records(image)).collect()
    }

    /// Whether the last-known-good config or a saved certificate needs a retired key. Blocks.
    fn is_needed_at_start(&self, data_dir: &Path) -> bool {
        let needs_retired = |(key, record): (&String, &Record)| {
            let (name, secret) = (records::sealing_name(key), record.secret.as_ref());
            secret.is_some_and(|secret| self.plaintext_to_seal(&name, secret).is_some())
        };
        if saved_certificates::load(data_dir).is_ok_and(|saved| saved.iter().any(needs_retired)) {
            return true;
        }
        match LastKnownGood::load(data_dir) {
            Ok(saved) => {
                let resources = saved.unwrap_or_default().resources;
                let mut resources = resources.iter();
                resources.any(|(key, value)| self.needs_resealing(key, value.as_bytes()))
            }
            Err(_) => true,
        }
    }
}

/// Puts `value`, unless the key has changed since `kv`.
fn replace(kv: &SharedKeyValue, value: Bytes) -> Command {
    let unchanged = Compare {
        range: KeyRange::key(kv.shared_key()),
        result: CompareResult::Equal,
        target: CompareTarget::Mod(kv.mod_revision),
    };
    Command::Txn(TxnOp {
        compares: vec![unchanged],
        success: vec![Op::Put(PutOp::new(kv.shared_key(), value))],
        failure: Vec::new(),
    })
}

/// The task that performs this node's part of every rotation.
pub struct Rotation {
    pub info: Arc<NodeInfo>,
    pub keys: DataKeys,
    pub server: StoreServer,
}

impl Rotation {
    /// Never returns.
    pub async fn run(self) {
        let keys = &self.keys;
        let mut versions = keys.0.version.subscribe();
        let (mut version, mut unused_since, mut interval) = (0, None, POLL_INTERVAL);
        loop {
            let current = *versions.borrow_and_update();
            if current != version {
                // Another key may have been retired, so restart the grace period.
                (version, unused_since, interval) = (current, None, POLL_INTERVAL);
            }
            if !keys.state().ring.has_retired() {
                if versions.changed().await.is_err() {
                    return std::future::pending().await;
                }
                continue;
            }
            match self.pending_reseals().await {
                // The local state may be stale.
                None => unused_since = None,
                Some(commands) if !commands.is_empty() => {
                    unused_since = None;
                    self.reseal(commands).await;
                }
                Some(_) if unused_since.get_or_insert_with(Instant::now).elapsed() < UNUSED_FOR => {
                }
                Some(_) => match self.purge_retired(version).await {
                    Ok(()) => continue,
                    Err(reason) => {
                        if interval == POLL_INTERVAL {
                            tracing::warn!(reason, "cannot purge a retired data key yet");
                        }
                        interval = (2 * interval).min(POLL_INTERVAL_MAX);
                    }
                },
            }
            tokio::select! {
                () = tokio::time::sleep(interval) => {}
                Ok(()) = versions.changed() => {}
            }
        }
    }

    /// The commands that reseal the remaining Secrets; `None` if there is no leader or this node
    /// lags. The read must be linearizable, because a Secret may not have been replicated here yet.
    async fn pending_reseals(&self) -> Option<Vec<Command>> {
        let deadline = LeaderDeadline::internal(&self.info.options.limits);
        let image = self.server.linearizable_image(deadline).await.ok()?;
        let keys = self.keys.clone();
        Some(blocking::run(move || keys.reseal_commands(&image)).await)
    }

    /// Purges the retired keys, or returns why this node still needs one. Does nothing if the ring
    /// is no longer at `version`, because a key that was just retired is still in use.
    async fn purge_retired(&self, version: usize) -> Result<(), String> {
        let keys = self.keys.clone();
        let purge = move |data_dir: &Path| {
            if keys.is_needed_at_start(data_dir) {
                return Err(
                    "the last-known-good config still needs it or is unreadable; the next config \
                 change rewrites that file"
                        .to_owned(),
                );
            }
            keys.reseal_previous_configs(data_dir)
                .map_err(|error| format!("failed to reseal the previous configs: {error}"))?;
            let purged = keys.update(|ring| {
                if ring.version() == version {
                    ring.purge_retired();
                }
                Ok(())
            });
            purged.map_err(|error| error.to_string())
        };
        self.info.with_data_dir(purge).await
    }

    /// Submits `commands` only while this node has a sealing key, that is, on the leader. A write
    /// that waits for a key would block all other config writes.
    async fn reseal(&self, commands: Vec<Command>) {
        let (mut sealed, limits) = (0, &self.info.options.limits);
        for change in commands {
            if self.keys.state().sealing.is_none() {
                break;
            }
            let deadline = LeaderDeadline::internal(limits);
            match self
                .server
                .writer()
                .submit(&Caller::Internal, change, deadline)
                .await
            {
                Ok(_) => sealed += 1,
                // The next poll retries it.
                Err(status) => {
                    tracing::warn!(
                        error = status.message(),
                        "failed to reseal a Secret; retrying"
                    )
                }
            }
        }
        if sealed > 0 {
            tracing::info!(sealed, "resealed Secrets under the new data key");
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_gossip::KeyRing;
    use store_mvcc::{Machine, Proposal};

    use super::*;
    use crate::secrets::seal::{Purpose, seal_secrets};

    const KEY: &str = "/skein/config/default/Secret/shop";

    fn secret() -> Command {
        let key = rcgen::KeyPair::generate().unwrap();
        let parameters = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let certificate = parameters.self_signed(&key).unwrap();
        let value = serde_json::json!({
            "schema": 1, "kind": "Secret", "namespace": "default", "name": "shop",
            "certificate_chain": certificate.pem(), "private_key": key.serialize_pem(),
        });
        Command::Put(PutOp::new(KEY, value.to_string()))
    }

    #[test]
    fn a_secret_under_a_retired_key_is_resealed_once() {
        let dir = tempfile::tempdir().unwrap();
        let keys = DataKeys::load(dir.path(), KeyRing::development());
        keys.generate_first().unwrap();
        keys.set_sealing(keys.newest().1.as_deref());
        let mut machine = Machine::new();
        let mut write = |command| {
            let image = machine.image();
            let command = seal_secrets(&keys, &image, command, Purpose::Store).unwrap();
            let outcome = machine.apply(&Proposal {
                config_guard: Some(image.config_revision()),
                ..Proposal::new(command)
            });
            outcome.result.unwrap();
            machine.image()
        };
        let value = |image: &Image| {
            let kv = image.get(KEY.as_bytes()).unwrap();
            String::from_utf8(kv.value().to_vec()).unwrap()
        };
        let before = write(secret());
        assert!(keys.reseal_commands(&before).is_empty());

        let id = keys.rotate().unwrap();
        assert!(
            keys.state().sealing.is_none(),
            "the new key is not replicated yet"
        );
        keys.set_sealing(Some(&id));
        let [again] = &*keys.reseal_commands(&before) else {
            panic!("there is one Secret");
        };
        let after = write(again.clone());
        assert!(value(&after).contains(&format!("sealed:{id}:")));
        assert!(keys.reseal_commands(&after).is_empty());
        // A repeated command writes nothing, because the Secret's revision has changed.
        let revision = after.revision();
        assert_eq!(write(again.clone()).revision(), revision);

        // A Secret exported before the rotation can still be applied after the old key is purged.
        keys.update(|ring| {
            ring.purge_retired();
            Ok(())
        })
        .unwrap();
        let exported = Command::Put(PutOp::new(KEY, value(&before)));
        assert_eq!(value(&write(exported)), value(&after));
    }
}
