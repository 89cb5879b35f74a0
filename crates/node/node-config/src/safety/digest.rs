//! Identifies a config by its content, because re-encryption and writes that change nothing give
//! the same config a new revision.

use proxy_config::migration::CURRENT;
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Resource};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// The digest of one config. Advancing to another costs work proportional to the difference.
#[derive(Debug, Default)]
pub struct ContentDigest {
    resources: ConfigSet,
    value: u64,
}

impl ContentDigest {
    /// Returns the digest of `resources`.
    pub fn advance(&mut self, resources: &ConfigSet) -> u64 {
        for id in resources.changed_since(&self.resources) {
            let versions = [self.resources.resource(&id), resources.resource(&id)];
            for resource in versions.into_iter().flatten() {
                self.value ^= digest(resource);
            }
        }
        self.resources = resources.clone();
        self.value
    }
}

fn digest(resource: &Resource) -> u64 {
    // No proxy runs it, so changing it must not lift a quarantine.
    if let Spec::KeyPolicy(_) = resource.spec {
        return 0;
    }
    let mut json = resource.canonical_json();
    // Nor must the commit of the migration, which only removes the old edition.
    if let Spec::Defaults(spec) = &resource.spec
        && spec.edition.is_some_and(|edition| edition < CURRENT)
    {
        let (mut spec, mut committed) = (spec.clone(), resource.clone());
        spec.edition = None;
        committed.spec = Spec::Defaults(spec);
        json = committed.canonical_json();
    }
    // A Secret's certificate determines its private key, and a fingerprint its value, whichever data
    // key seals them.
    if let Spec::Secret(spec) = &resource.spec
        && let Ok(Value::Object(mut fields)) = serde_json::from_slice::<Value>(&json)
    {
        fields.remove("private_key");
        for (key, value) in &spec.values {
            fields["values"][key] = value.fingerprint().into();
        }
        json = Value::Object(fields).to_string().into_bytes();
    }
    let hash: [u8; 32] = Sha256::digest(&json).into();
    u64::from_le_bytes(std::array::from_fn(|index| hash[index]))
}

#[cfg(test)]
mod tests {
    use proxy_config::parse_documents;

    use super::*;

    fn config(port: u16) -> ConfigSet {
        let yaml = format!("{{kind: Cluster, name: web, endpoints: ['10.0.0.1:{port}']}}");
        parse_documents("test", &yaml)
            .unwrap()
            .into_iter()
            .collect()
    }

    #[test]
    fn depends_on_the_content_alone() {
        let mut digest = ContentDigest::default();
        let first = digest.advance(&config(80));
        assert_ne!(digest.advance(&config(81)), first);
        assert_eq!(digest.advance(&config(80)), first);
        assert_eq!(digest.advance(&ConfigSet::default()), 0);
    }
}
