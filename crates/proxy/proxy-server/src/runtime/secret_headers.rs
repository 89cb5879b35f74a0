//! Opens the header values that come from Secrets, before the workers get a config.

use proxy_config::compiled::CompiledConfig;
use proxy_secrets::PrivateKeys;

use crate::filters::FilterError;

/// Whether any value of `config` has yet to be opened.
pub(super) fn has_sealed(config: &CompiledConfig) -> bool {
    let mut headers = config.secret_headers.values().flatten();
    headers.any(|header| header.value().is_none())
}

/// Opens the sealed values of `config`, and returns an error for each resource that keeps one. May
/// block.
pub(super) fn open(
    config: &CompiledConfig,
    before: &CompiledConfig,
    keys: &dyn PrivateKeys,
) -> Vec<FilterError> {
    let mut errors = Vec::new();
    for (resource, headers) in &config.secret_headers {
        for header in headers.iter().filter(|header| header.value().is_none()) {
            let mut previous = before.secret_headers.get(resource).into_iter().flatten();
            match header
                .source
                .open(|name, sealed| keys.open(name, sealed).ok())
            {
                Ok(plain) => header.set_plain(&plain),
                // In a rotation, a resealed value can arrive before its data key.
                Err(_) if previous.any(|old| header.inherit(old)) => {}
                Err(error) => errors.push(FilterError {
                    resource: resource.clone(),
                    message: format!("{resource}: requests that need this header fail: {error}"),
                }),
            }
        }
    }
    errors.dedup_by(|one, other| one.resource == other.resource);
    errors
}
