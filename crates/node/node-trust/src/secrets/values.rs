//! Checks the values of a Secret that is about to be written, and finds those that did not change.

use proxy_config::compiled::ResourceName;
use proxy_config::resource::Spec;
use proxy_config::secret::{SecretValue, SecretValueSource};
use proxy_config::{Resource, ValueError, parse_value};
use sha2::{Digest, Sha256};

use crate::secrets::data_keys::DataKeys;

/// Checks that each sealed value can be opened. One that has the fingerprint of the `stored` value
/// is replaced by that, so that an export applies after a rotation, or after its data key was lost.
pub(super) fn check_sealed(
    keys: &DataKeys,
    secret: &mut Resource,
    stored: Option<&Resource>,
) -> Result<(), ValueError> {
    let name = secret.name();
    let Spec::Secret(spec) = &mut secret.spec else {
        return Ok(());
    };
    for (key, value) in &mut spec.values {
        let held = stored.and_then(|stored| value_of(stored, key));
        let held = held.filter(|held| held.is_same_as(value));
        match (open(keys, &name, key, value), held) {
            (Err(error), None) => return Err(error),
            (Err(_), Some(held)) => value.clone_from(held),
            (Ok(_), Some(held)) if open(keys, &name, key, held).is_ok() => value.clone_from(held),
            (Ok(_), _) => {}
        }
    }
    Ok(())
}

/// Replaces each plain value that equals the `stored` one with its sealed form, so that writing it
/// again changes nothing. The result confirms a guess, so call this only for a caller that may
/// write the Secret.
pub fn keep_unchanged(keys: &DataKeys, secret: &mut Resource, stored: Option<&[u8]>) {
    let id = secret.id();
    let Spec::Secret(spec) = &mut secret.spec else {
        return;
    };
    let Some(stored) = stored.and_then(|json| parse_value(&id.key(), json).ok()) else {
        return;
    };
    for (key, value) in &mut spec.values {
        // The time that it takes to compare digests reveals nothing about a common prefix.
        if let (Some(plain), Some(held)) = (value.plain(), value_of(&stored, key))
            && let Ok(opened) = open(keys, &id.name, key, held)
            && Sha256::digest(opened) == Sha256::digest(plain)
        {
            value.clone_from(held);
        }
    }
}

/// Replaces `secret` with the `stored` one, and returns `true`, if it has plain values and differs in
/// nothing else. The result does not depend on those values.
pub fn assume_unchanged(secret: &mut Resource, stored: Option<&[u8]>) -> bool {
    let Some(stored) = stored.and_then(|json| parse_value(&secret.key(), json).ok()) else {
        return false;
    };
    let mut assumed = secret.clone().with_values_of(&stored);
    let Spec::Secret(spec) = &mut assumed.spec else {
        return false;
    };
    let mut has_plain = false;
    for (key, value) in &mut spec.values {
        if let (Some(_), Some(held)) = (value.plain(), value_of(&stored, key)) {
            value.clone_from(held);
            has_plain = true;
        }
    }
    let is_assumed = has_plain && assumed.canonical_json() == stored.canonical_json();
    if is_assumed {
        *secret = assumed;
    }
    is_assumed
}

fn value_of<'a>(secret: &'a Resource, key: &str) -> Option<&'a SecretValue> {
    match &secret.spec {
        Spec::Secret(spec) => spec.values.get(key),
        _ => None,
    }
}

fn open(
    keys: &DataKeys,
    name: &ResourceName,
    key: &str,
    value: &SecretValue,
) -> Result<Vec<u8>, ValueError> {
    keys.open_value(&SecretValueSource {
        name: name.clone(),
        key: key.to_owned(),
        value: value.clone(),
    })
}
