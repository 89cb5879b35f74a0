//! Turns compiled Settings into the bytes that an instance receives.

use node_trust::secrets::data_keys::DataKeys;
use proxy_config::ValueError;
use proxy_config::secret::trim_value;
use proxy_config::settings::{self as config, SettingValue, TemplatePart};
use service_local::protocol::{OnChange, SettingBytes, Settings};

/// Decrypts the values of `source`.
pub(super) fn open(source: &config::Settings, keys: &DataKeys) -> Result<Settings, String> {
    let entry = |(name, value): (&String, &SettingValue), is_variable: bool| -> Result<_, String> {
        let bytes = content(value, is_variable, keys).map_err(|it| it.to_string())?;
        Ok((name.clone(), SettingBytes(bytes)))
    };
    let env = source.env.iter().map(|it| entry(it, true));
    let files = source.files.iter().map(|it| entry(it, false));
    Ok(Settings {
        version: Some(source.version.to_string()),
        env: env.collect::<Result<_, _>>()?,
        files: files.collect::<Result<_, _>>()?,
        on_change: match &source.on_change {
            config::OnChange::Restart => OnChange::Restart,
            config::OnChange::Signal(signal) => OnChange::Signal(signal.as_str().to_owned()),
            config::OnChange::None => OnChange::None,
        },
        start_timeout: source.start_timeout,
        min_healthy_time: source.min_healthy_time,
    })
}

fn content(
    value: &SettingValue,
    is_variable: bool,
    keys: &DataKeys,
) -> Result<Vec<u8>, ValueError> {
    Ok(match value {
        SettingValue::Text(text) => text.as_bytes().to_vec(),
        SettingValue::Secret(secret) if is_variable => {
            trim_value(&keys.open_value(secret)?).to_vec()
        }
        SettingValue::Secret(secret) => keys.open_value(secret)?,
        SettingValue::Template(parts) => {
            let mut bytes = Vec::new();
            for part in parts {
                match part {
                    TemplatePart::Text(text) => bytes.extend_from_slice(text.as_bytes()),
                    TemplatePart::Secret(secret, encoding) => {
                        bytes.extend(encoding.encode(&keys.open_value(secret)?));
                    }
                }
            }
            bytes
        }
    })
}
