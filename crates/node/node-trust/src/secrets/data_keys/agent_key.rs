//! An agent's own data key. The agent presents it to a server, which reseals under it the private
//! keys that the agent uses. The mesh's data keys never reach an agent.

use bytes::Bytes;
use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;

use super::ring::DataKey;
use super::{DataKeyError, DataKeys};

/// The data key of one agent.
pub struct AgentKey(DataKey);

impl AgentKey {
    /// Returns `None` unless `bytes` has the length of a key.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(DataKey::new(0, bytes.try_into().ok()?)))
    }

    pub fn to_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(self.0.bytes())
    }

    /// Every server produces the same result, so that neither a fail-over nor a rotation of the
    /// mesh's data key looks like a changed Secret to the agent.
    pub fn seal(&self, secret: &ResourceName, pem: &str) -> PrivateKey {
        self.0.seal_deterministically(secret, pem)
    }
}

impl DataKeys {
    /// The key of the agent that these keys belong to. Generates and saves one if there is none.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn agent_key(&self) -> Result<AgentKey, DataKeyError> {
        let mut key = DataKey::generate(0);
        self.update(|ring| {
            match ring.newest() {
                Some(saved) => key = saved.clone(),
                None => ring.add(key.clone()),
            }
            Ok(())
        })?;
        Ok(AgentKey(key))
    }
}

#[cfg(test)]
mod tests {
    use mesh_gossip::KeyRing;
    use proxy_secrets::PrivateKeys;

    use super::*;

    fn name(name: &str) -> ResourceName {
        ResourceName {
            namespace: "default".into(),
            name: name.into(),
        }
    }

    #[test]
    fn only_the_agent_opens_what_a_server_sealed_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let load = || DataKeys::load(dir.path(), KeyRing::development());
        let presented = load().agent_key().unwrap().to_bytes();
        assert_eq!(load().agent_key().unwrap().to_bytes(), presented);

        let key = AgentKey::from_bytes(&presented).unwrap();
        let sealed = key.seal(&name("shop"), "pem");
        assert_eq!(&*load().open(&name("shop"), &sealed).unwrap(), "pem");
        assert!(load().open(&name("blog"), &sealed).is_err());
        assert!(DataKeys::for_test().open(&name("shop"), &sealed).is_err());
        assert!(AgentKey::from_bytes(&presented[1..]).is_none());
    }

    #[test]
    fn a_nonce_repeats_only_for_the_same_name_and_content() {
        let key = AgentKey::from_bytes(&[7; 32]).unwrap();
        // 32 base64 digits are the 24 bytes of the nonce.
        let nonce = |secret, pem| key.seal(&name(secret), pem).sealed().unwrap().1[..32].to_owned();
        assert_eq!(nonce("shop", "one"), nonce("shop", "one"));
        assert_ne!(nonce("shop", "one"), nonce("shop", "two"));
        assert_ne!(nonce("shop", "one"), nonce("blog", "one"));
        assert_ne!(nonce("shop", "one"), nonce("shopo", "ne"));
    }
}
