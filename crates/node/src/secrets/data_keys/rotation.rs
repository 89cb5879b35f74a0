//! A data key that another one takes the place of: the leader seals the Secrets anew, and every node
//! forgets the old key.
//!
//! Owns when a key may be forgotten: once nothing that this node has is sealed under it. Nobody conducts
//! it: whoever leads does what is left to do, so it survives the end of any node.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use model::CONFIG_PREFIX;
use proxy_config::resource::Spec;
use proxy_config::{Kind, PrivateKey, ResourceId, parse_value};
use proxy_server::PrivateKeys;
use store_mvcc::{
    Caller, Command, Compare, CompareResult, CompareTarget, Image, KeyRange, Op, PutOp, TxnOp,
};
use store_server::{LeaderDeadline, StoreServer};

use super::{DataKeyError, DataKeys};
use crate::last_known_good::LastKnownGood;
use crate::runtime::parts::Parts;

/// How often it is looked what is left to do, while there is something.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two looks, where a key cannot be forgotten.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A key is forgotten when nothing was sealed under it for so long: a change that was sealed before may still
/// be under way, but not for longer than a request.
const UNUSED_FOR: Duration = Duration::from_secs(15);

impl DataKeys {
    /// Makes a key that Secrets are sealed under from now on, and answers with its id. The mesh does the
    /// rest.
    ///
    /// # Errors
    /// [`DataKeyError`]; nothing was changed.
    pub(crate) fn rotate(&self) -> Result<Box<str>, DataKeyError> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = since.unwrap_or_default().as_millis();
        let mut id = None;
        self.update(|ring| {
            ring.rotate(u64::try_from(now).unwrap_or(u64::MAX))?;
            id = ring.newest().map(|key| key.id().into());
            Ok(())
        })?;
        let id: Box<str> = id.expect("it was just made");
        tracing::info!(%id, "made a new data key; the Secrets are sealed anew");
        Ok(id)
    }

    /// What is to be sealed of a private key: one in PEM, and one under a data key that retired.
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

    /// Whether this is a Secret that can be opened with a key that retired, and with no other.
    fn needs_resealing(&self, key: &str, value: &[u8]) -> bool {
        if ResourceId::from_key(key).is_none_or(|id| id.kind != Kind::Secret) {
            return false;
        }
        let Ok(secret) = parse_value(key, value) else {
            return false;
        };
        let Spec::Secret(spec) = &secret.spec else {
            return false;
        };
        let private_key = spec.private_key.as_ref();
        private_key.is_some_and(|key| self.plaintext_to_seal(&secret.name(), key).is_some())
    }

    /// The changes that seal anew what is left in `image`.
    fn reseal_commands(&self, image: &Image) -> Vec<Command> {
        let config = KeyRange::prefix(CONFIG_PREFIX);
        let kvs = image.live(&config);
        let stale =
            kvs.filter(|kv| self.needs_resealing(&String::from_utf8_lossy(&kv.key), &kv.value));
        let commands = stale.map(|kv| {
            // The same once more: whoever admits a Secret seals it under the key of the day.
            let unchanged = Compare {
                range: KeyRange::key(kv.key.clone()),
                result: CompareResult::Equal,
                target: CompareTarget::Mod(kv.mod_revision),
            };
            Command::Txn(TxnOp {
                compares: vec![unchanged],
                success: vec![Op::Put(PutOp::new(kv.key.clone(), kv.value.clone()))],
                failure: Vec::new(),
            })
        });
        commands.collect()
    }

    /// Whether the config that this node would start with needs a key that retired. Blocks.
    fn is_needed_at_start(&self, parts: &Parts) -> bool {
        match LastKnownGood::load(&parts.options.data_dir) {
            Ok(saved) => {
                let resources = saved.unwrap_or_default().resources;
                let mut resources = resources.iter();
                resources.any(|(key, value)| self.needs_resealing(key, value.as_bytes()))
            }
            Err(_) => true,
        }
    }
}

/// Does this node's part of every rotation, for as long as it runs.
pub(crate) async fn complete_rotations(parts: Arc<Parts>, server: StoreServer) {
    parts.opened().await;
    let keys = parts.data_keys.clone();
    let mut versions = keys.0.version.subscribe();
    let (mut version, mut unused_since, mut interval) = (0, None, POLL_INTERVAL);
    loop {
        let current = *versions.borrow_and_update();
        if current != version {
            // Another key may have retired, whose time begins now.
            (version, unused_since, interval) = (current, None, POLL_INTERVAL);
        }
        if !keys.state().ring.has_retired() {
            if versions.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        }
        match pending_reseals(&parts, &server).await {
            // There may be more than this node has heard of.
            None => unused_since = None,
            Some(commands) if !commands.is_empty() => {
                unused_since = None;
                reseal(&parts, &server, commands).await;
            }
            Some(_) if unused_since.get_or_insert_with(Instant::now).elapsed() < UNUSED_FOR => {}
            Some(_) => match purge_retired(&parts, version).await {
                Ok(()) => continue,
                Err(reason) => {
                    if interval == POLL_INTERVAL {
                        tracing::warn!(why = reason, "cannot forget an old data key yet");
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

/// The changes that seal anew what is left in the mesh; `None`: nobody leads it, or this node is behind. What
/// this node has by itself tells nothing: a Secret may be on its way here.
async fn pending_reseals(parts: &Parts, server: &StoreServer) -> Option<Vec<Command>> {
    let deadline = LeaderDeadline::internal(&parts.options.limits);
    let image = server.linearizable_image(deadline).await.ok()?;
    let keys = parts.data_keys.clone();
    Some(apart(move || keys.reseal_commands(&image)).await)
}

/// Forgets the keys that retired, unless this node needs one still; why. Where the ring is not of this size
/// any more, it forgets nothing: the one that retired just now is in use.
async fn purge_retired(parts: &Arc<Parts>, version: usize) -> Result<(), String> {
    let parts = Arc::clone(parts);
    let purge = move || {
        let keys = &parts.data_keys;
        if keys.is_needed_at_start(&parts) {
            return Err(
                "the config that is kept for the next start needs it, or cannot be read; it is written anew \
                 with the next change of config"
                    .to_owned(),
            );
        }
        let purged = keys.update(|ring| {
            if ring.version() == version {
                ring.purge_retired();
            }
            Ok(())
        });
        purged.map_err(|error| error.to_string())
    };
    apart(purge).await
}

/// Does what blocks.
async fn apart<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(ended) if ended.is_panic() => std::panic::resume_unwind(ended.into_panic()),
        // The runtime ends, and this with it.
        Err(_) => std::future::pending().await,
    }
}

/// Only while this node can seal, as the leader does: a change that waits for a key holds up all others.
async fn reseal(parts: &Parts, server: &StoreServer, commands: Vec<Command>) {
    let (mut sealed, limits) = (0, &parts.options.limits);
    for change in commands {
        if parts.data_keys.state().sealing.is_none() {
            break;
        }
        let deadline = LeaderDeadline::internal(limits);
        match server
            .writer()
            .submit(&Caller::Internal, change, deadline)
            .await
        {
            Ok(_) => sealed += 1,
            // The next look finds it again.
            Err(status) => {
                tracing::warn!(fault = status.message(), "cannot seal a Secret anew yet")
            }
        }
    }
    if sealed > 0 {
        tracing::info!(sealed, "sealed Secrets under the new data key");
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
    fn what_a_retired_key_opens_is_sealed_anew_and_only_once() {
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
            let row = image.get(KEY.as_bytes()).unwrap();
            String::from_utf8(row.value.to_vec()).unwrap()
        };
        let before = write(secret());
        assert!(keys.reseal_commands(&before).is_empty());

        let id = keys.rotate().unwrap();
        assert!(keys.state().sealing.is_none(), "nobody else has it yet");
        keys.set_sealing(Some(&id));
        let [again] = &*keys.reseal_commands(&before) else {
            panic!("there is one Secret");
        };
        let after = write(again.clone());
        assert!(value(&after).contains(&format!("sealed:{id}:")));
        assert!(keys.reseal_commands(&after).is_empty());
        // Whoever was slower writes nothing: the Secret moved on.
        let revision = after.revision();
        assert_eq!(write(again.clone()).revision(), revision);

        // Where the old key is gone, what was exported before is still known for what it is.
        keys.update(|ring| {
            ring.purge_retired();
            Ok(())
        })
        .unwrap();
        let exported = Command::Put(PutOp::new(KEY, value(&before)));
        assert_eq!(value(&write(exported)), value(&after));
    }
}
