//! Validates Secrets and seals their private keys and values before they are stored.
//!
//! Admission and `Config.Apply` both use this module. The state machine never does: it sees only
//! sealed keys.

use bytes::Bytes;
use model::{CONFIG_PREFIX, ConfigRevision};
use node_base::state::records;
use proxy_config::compiled::ResourceName;
use proxy_config::resource::Spec;
use proxy_config::{Kind, PrivateKey, Resource, ResourceId, parse_value};
use proxy_secrets::{PrivateKeys, validate_opened};
use store_mvcc::{Command, Image, Op, PutOp, TxnOp, config_history};
use store_server::AdmissionError;

use crate::secrets::data_keys::DataKeys;
use crate::secrets::values;

/// Why a command is being sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// It will be proposed.
    Store,
    /// It will only be validated.
    DryRun,
}

/// Validates each Secret in `command` and seals it. One that does not parse is
/// left unchanged, for admission to reject.
///
/// # Errors
/// A Secret is invalid. The message contains no key material.
pub fn seal_secrets(
    keys: &DataKeys,
    image: &Image,
    mut command: Command,
    purpose: Purpose,
) -> Result<Command, AdmissionError> {
    match &mut command {
        Command::Put(put) => seal_put(keys, image, put, purpose)?,
        Command::Txn(txn) => {
            for op in txn.success.iter_mut().chain(&mut txn.failure) {
                if let Op::Put(put) = op {
                    seal_put(keys, image, put, purpose)?;
                }
            }
        }
        _ => {}
    }
    Ok(command)
}

/// Encrypts all config values in `command` for forwarding to the leader. They have not been parsed
/// yet, so any of them may contain a private key.
pub fn seal_for_forwarding(keys: &DataKeys, mut command: Command) -> Command {
    match &mut command {
        Command::Put(put) => seal_put_for_forwarding(keys, put),
        Command::Txn(txn) => seal_txn_for_forwarding(keys, txn),
        _ => {}
    }
    command
}

fn seal_txn_for_forwarding(keys: &DataKeys, txn: &mut TxnOp) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            Op::Put(put) => seal_put_for_forwarding(keys, put),
            Op::Txn(nested) => seal_txn_for_forwarding(keys, nested),
            Op::Range(_) | Op::Delete(_) => {}
        }
    }
}

fn seal_put_for_forwarding(keys: &DataKeys, put: &mut PutOp) {
    if put.key.starts_with(CONFIG_PREFIX.as_bytes()) && !put.ignore_value {
        let key = String::from_utf8_lossy(&put.key);
        put.value = keys.seal_forwarded(&key, &put.value).into();
    }
}

fn seal_put(
    keys: &DataKeys,
    image: &Image,
    put: &mut PutOp,
    purpose: Purpose,
) -> Result<(), AdmissionError> {
    if !put.key.starts_with(CONFIG_PREFIX.as_bytes()) || put.ignore_value {
        return Ok(());
    }
    let key = String::from_utf8_lossy(&put.key);
    if let Some(value) = keys.open_forwarded(&key, &put.value) {
        let refused = |reason| AdmissionError::new(format!("{key}: {reason}"));
        put.value = value.map_err(refused)?.into();
    }
    if ResourceId::from_key(&key).is_none_or(|id| id.kind != Kind::Secret) {
        return Ok(());
    }
    let Ok(secret) = parse_value(&key, &put.value) else {
        return Ok(());
    };
    if secret.any_sealed_part(|_, part| part.pem().is_none() && !keys.can_open(part))
        && is_restored_by_revert(image, &put.key, &put.value)
    {
        return Ok(());
    }
    let stored = image.get(&put.key).map(|kv| kv.value());
    let mut secret = prepare_secret(keys, secret, stored)?;
    if purpose == Purpose::Store {
        values::keep_unchanged(keys, &mut secret, stored);
    }
    seal_parts(keys, &mut secret, purpose).ok_or_else(|| {
        let field = match &secret.spec {
            Spec::Secret(spec) if spec.private_key.is_some() => "private_key",
            _ => "values",
        };
        AdmissionError::new(format!(
            "{}: {field}: it cannot be sealed, because a quorum of members does not have the \
             mesh's data key yet; check that they are running, and try again",
            secret.id()
        ))
    })?;
    // Store only the canonical form: the original may contain text that the parser ignored.
    put.value = Bytes::from(secret.canonical_json());
    Ok(())
}

/// Seals what is plain, or sealed under a retired key. Returns `None` if there is no sealing key.
fn seal_parts(keys: &DataKeys, secret: &mut Resource, purpose: Purpose) -> Option<()> {
    let encrypt = |name: &ResourceName, text: &str| match purpose {
        Purpose::Store => keys.seal(name, text),
        Purpose::DryRun => Some(DataKeys::seal_for_dry_run(name, text)),
    };
    for (name, part) in secret.sealed_parts_mut() {
        if let Some(text) = keys.plaintext_to_seal(&name, part) {
            *part = encrypt(&name, &text)?;
        }
    }
    let name = secret.name();
    if let Spec::Secret(spec) = &mut secret.spec {
        for (key, value) in &mut spec.values {
            *value = value.seal(&name, key, rand::random(), encrypt)?;
        }
    }
    Some(())
}

/// Whether the active roll-out replaced exactly this value of `key`, so that only a write that undoes
/// it is admitted. That must be possible even if the value's data key is lost.
fn is_restored_by_revert(image: &Image, key: &Bytes, value: &Bytes) -> bool {
    let record = records::get(image, "rollout/current");
    let Some(rollout) = record.and_then(|it| it.decode::<rollout::Rollout>()) else {
        return false;
    };
    let version = rollout.change.version;
    let [before, staged] = [version.saturating_sub(1), version].map(ConfigRevision);
    let range = config_history::previous_values(before, staged);
    image.live(&range).any(|kv| {
        kv.value() == *value && config_history::config_key(kv.key()).as_ref() == Some(key)
    })
}

/// Validates a Secret. If the stored version `before` has the same certificate, its sealed key is
/// reused. Other resources are returned unchanged.
///
/// # Errors
/// The Secret is invalid.
pub fn prepare_secret(
    keys: &DataKeys,
    mut secret: Resource,
    before: Option<&[u8]>,
) -> Result<Resource, AdmissionError> {
    let Spec::Secret(spec) = &secret.spec else {
        return Ok(secret);
    };
    let before = before.and_then(|value| parse_value(&secret.key(), value).ok());
    let unchanged = |before: &Resource| before.spec == secret.spec;
    // Accept it even if its key cannot be opened, so that an export can be applied again.
    if before.as_ref().is_some_and(unchanged) {
        return Ok(secret);
    }
    if !spec.values.is_empty() {
        let checked = values::check_sealed(keys, &mut secret, before.as_ref());
        return checked
            .map(|()| secret)
            .map_err(|error| AdmissionError::new(error.to_string()));
    }
    let refused = |error: tls::LoadError| AdmissionError::new(error.to_string());
    let can_open = |secret: &Resource| match &secret.spec {
        Spec::Secret(secret) => secret
            .private_key
            .as_ref()
            .is_some_and(|key| keys.can_open(key)),
        _ => false,
    };
    let is_sealed = spec
        .private_key
        .as_ref()
        .is_some_and(|key| key.pem().is_none());
    let before = before.filter(can_open);
    // A Secret exported before a data key rotation: the store has the same key, resealed.
    let secret = match &before {
        Some(before) if is_sealed && !can_open(&secret) => secret.with_key_of(before),
        _ => secret,
    };
    if let Spec::Secret(spec) = &secret.spec {
        let open = |key: &PrivateKey| keys.open(&secret.name(), key).map(Some);
        validate_opened(&secret, spec, open).map_err(refused)?;
    }
    Ok(match before {
        Some(before) => secret.with_key_of(&before),
        None => secret,
    })
}

#[cfg(test)]
mod tests {
    use store_mvcc::{DeleteOp, KeyRange, Machine, Proposal};

    use super::*;

    const KEY: &str = "/skein/config/default/Secret/shop";

    /// A new certificate and its key, in PEM.
    fn pair() -> (String, String) {
        let key = rcgen::KeyPair::generate().unwrap();
        let parameters = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        let certificate = parameters.self_signed(&key).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    fn put(chain: &str, key: &str) -> PutOp {
        let value = serde_json::json!({
            "schema": 1, "kind": "Secret", "namespace": "default", "name": "shop",
            "certificate_chain": format!("a word before\n{chain}"), "private_key": key,
        });
        PutOp::new(KEY, value.to_string())
    }

    fn value(command: &Command) -> Bytes {
        match command {
            Command::Put(put) => put.value.clone(),
            other => panic!("{other:?}"),
        }
    }

    fn text(bytes: &Bytes) -> String {
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn every_branch_is_sealed_and_the_same_certificate_keeps_its_key() {
        let (keys, mut machine) = (DataKeys::for_test(), Machine::new());
        let (chain, key) = pair();
        let line = key.lines().nth(1).unwrap().to_owned();
        let seal =
            |image: &Image, command| seal_secrets(&keys, image, command, Purpose::Store).unwrap();
        let txn = Command::Txn(TxnOp {
            success: vec![Op::Put(put(&chain, &key))],
            failure: vec![
                Op::Delete(DeleteOp::new(KeyRange::key(KEY))),
                Op::Put(put(&chain, &key)),
            ],
            ..TxnOp::default()
        });
        let shown = format!("{:?}", seal(&machine.image(), txn));
        assert_eq!(shown.matches("sealed:").count(), 2, "{shown}");
        assert!(
            !shown.contains(&line) && !shown.contains("a word before"),
            "{shown}"
        );

        let first = seal(&machine.image(), Command::Put(put(&chain, &key)));
        let stored = value(&first);
        let outcome = machine.apply(&Proposal {
            config_guard: Some(machine.image().config_revision()),
            ..Proposal::new(first)
        });
        outcome.result.unwrap();
        let image = machine.image();
        assert_eq!(
            value(&seal(&image, Command::Put(put(&chain, &key)))),
            stored
        );
        // A stored value can be written back.
        let back = PutOp::new(KEY, stored.clone());
        assert_eq!(value(&seal(&image, Command::Put(back.clone()))), stored);
        // A node without the data key accepts the sealed value only because it is unchanged.
        let other_keys = DataKeys::for_test();
        let same = seal_secrets(&other_keys, &image, Command::Put(back), Purpose::Store).unwrap();
        assert_eq!(value(&same), stored);
        let renewed = seal_secrets(
            &other_keys,
            &image,
            Command::Put(put(&chain, &key)),
            Purpose::Store,
        );
        let renewed = value(&renewed.unwrap());
        assert!(
            renewed != stored && !text(&renewed).contains(&line),
            "resealed"
        );
    }

    #[test]
    fn private_keys_are_encrypted_when_forwarded() {
        let (keys, image) = (DataKeys::for_test(), Machine::new().image());
        let (chain, key) = pair();
        let line = key.lines().nth(1).unwrap().to_owned();
        let txn = TxnOp {
            failure: vec![Op::Txn(Box::new(TxnOp {
                success: vec![Op::Put(put(&chain, &key))],
                ..TxnOp::default()
            }))],
            // Invalid values are encrypted too, because only the leader rejects them.
            success: vec![Op::Put(PutOp::new(KEY, key.clone()))],
            ..TxnOp::default()
        };
        let forwarded = seal_for_forwarding(&keys, Command::Txn(txn));
        assert!(!format!("{forwarded:?}").contains(&line));

        let arrives =
            |keys: &DataKeys, command| seal_secrets(keys, &image, command, Purpose::Store);
        let forwarded = seal_for_forwarding(&keys, Command::Put(put(&chain, &key)));
        assert!(!format!("{forwarded:?}").contains(&line));
        let stored = text(&value(&arrives(&keys, forwarded.clone()).unwrap()));
        assert!(stored.contains("\"private_key\":\"sealed:"), "{stored}");
        // The envelope does not open under another resource key.
        let Command::Put(mut moved) = forwarded else {
            unreachable!("it was a put")
        };
        moved.key = KEY.replace("shop", "blog").into();
        let refused = arrives(&keys, Command::Put(moved)).unwrap_err().message;
        assert!(refused.contains("--gossip-key-file"), "{refused}");
    }

    #[test]
    fn rejects_mismatched_and_foreign_keys() {
        let (keys, image) = (DataKeys::for_test(), Machine::new().image());
        let ((chain, key), (other, _)) = (pair(), pair());
        let refused = |put: PutOp| {
            let refused = seal_secrets(&keys, &image, Command::Put(put), Purpose::DryRun);
            refused.unwrap_err().message
        };
        let message = refused(put(&other, &key));
        assert!(
            message.starts_with("Secret/shop: private_key: the key does not match"),
            "{message}"
        );
        // Sealed for another Secret, or under another data key.
        let good = seal_secrets(
            &keys,
            &image,
            Command::Put(put(&chain, &key)),
            Purpose::Store,
        )
        .unwrap();
        let copied = text(&value(&good)).replace("\"shop\"", "\"blog\"");
        let message = refused(PutOp::new(KEY.replace("shop", "blog"), copied));
        assert!(
            message.contains("sealed for a Secret with a different name or namespace"),
            "{message}"
        );
        let foreign = seal_secrets(&DataKeys::for_test(), &image, good, Purpose::Store);
        let message = foreign.unwrap_err().message;
        assert!(
            message.contains("which this node does not have"),
            "{message}"
        );
    }
}
