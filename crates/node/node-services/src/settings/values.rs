//! Turns compiled Settings into the bytes that an instance receives.

use std::collections::{BTreeMap, BTreeSet};

use node_trust::secrets::data_keys::DataKeys;
use proxy_config::ValueError;
use proxy_config::secret::{SecretValueSource, trim_value};
use proxy_config::settings::{self as config, SettingValue, TemplatePart};
use service_local::protocol::{OnChange, SecretSources, SettingBytes, Settings};
use sha2::{Digest, Sha256};

/// Decrypts the values of `source`.
pub(super) fn open(source: &config::Settings, keys: &DataKeys) -> Result<Settings, String> {
    let mut secrets = BTreeSet::new();
    let mut decrypt = |secret: &SecretValueSource| {
        let value = keys.open_value(secret)?;
        secrets.insert(SettingBytes(Sha256::digest(&value).to_vec()));
        Ok(value)
    };
    let mut open_all = |values: &BTreeMap<String, SettingValue>, is_variable: bool| {
        let entries = values.iter().map(|(name, value)| {
            let bytes = content(value, is_variable, &mut decrypt).map_err(|it| it.to_string())?;
            Ok((name.clone(), SettingBytes(bytes)))
        });
        entries.collect::<Result<BTreeMap<_, _>, String>>()
    };
    Ok(Settings {
        version: Some(source.version.to_string()),
        env: open_all(&source.env, true)?,
        files: open_all(&source.files, false)?,
        on_change: match &source.on_change {
            config::OnChange::Restart => OnChange::Restart,
            config::OnChange::Signal(signal) => OnChange::Signal(signal.as_str().to_owned()),
            config::OnChange::None => OnChange::None,
        },
        start_timeout: source.start_timeout,
        min_healthy_time: source.min_healthy_time,
        secrets: Some(secrets),
        secret_sources: SecretSources {
            env: definitions(&source.env),
            files: definitions(&source.files),
        },
        is_final: !source.falls_back,
        is_rollback: false,
    })
}

fn definitions(values: &BTreeMap<String, SettingValue>) -> BTreeMap<String, u64> {
    let digests = values
        .iter()
        .filter_map(|(name, value)| Some((name.clone(), definition(value)?)));
    digests.collect()
}

/// A digest of all that makes up `value` except the values of Secrets; `None` for plain text.
fn definition(value: &SettingValue) -> Option<u64> {
    let reference = |it: &SecretValueSource| format!("\0{}/{}\0", it.name, it.key);
    let text: String = match value {
        SettingValue::Text(_) => return None,
        SettingValue::Secret(secret) => reference(secret),
        SettingValue::Template(parts) => {
            let texts = parts.iter().map(|part| match part {
                TemplatePart::Text(text) => text.to_string(),
                TemplatePart::Secret(secret, encoding) => {
                    format!("{}{encoding:?}\0", reference(secret))
                }
            });
            texts.collect()
        }
    };
    let digest: [u8; 32] = Sha256::digest(text).into();
    digest.first_chunk::<8>().copied().map(u64::from_be_bytes)
}

fn content(
    value: &SettingValue,
    is_variable: bool,
    mut decrypt: impl FnMut(&SecretValueSource) -> Result<Vec<u8>, ValueError>,
) -> Result<Vec<u8>, ValueError> {
    Ok(match value {
        SettingValue::Text(text) => text.as_bytes().to_vec(),
        SettingValue::Secret(secret) if is_variable => trim_value(&decrypt(secret)?).to_vec(),
        SettingValue::Secret(secret) => decrypt(secret)?,
        SettingValue::Template(parts) => {
            let mut bytes = Vec::new();
            for part in parts {
                match part {
                    TemplatePart::Text(text) => bytes.extend_from_slice(text.as_bytes()),
                    TemplatePart::Secret(secret, encoding) => {
                        bytes.extend(encoding.encode(&decrypt(secret)?));
                    }
                }
            }
            bytes
        }
    })
}
