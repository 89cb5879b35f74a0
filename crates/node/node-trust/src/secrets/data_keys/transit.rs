//! Protects data keys and new Secrets on their way between servers.
//!
//! Without the built-in CA the peer port may have no TLS, so they travel in envelopes sealed under
//! the gossip key. With it, agents hold that key too, so it protects nothing: the peer port's
//! mutual TLS does, which admits only servers.

use store_server::DataKeyStore;

use super::DataKeys;
use super::ring::DataKeyRing;

/// The authenticated context of an envelope of data keys, so that it cannot pass for another kind.
const KEYS_CONTEXT: &str = "skein data keys 1";
/// Marks data keys that are not in an envelope.
const PLAIN_KEYS_PREFIX: &str = "skein data keys 2\n";
/// Marks a config value that is sealed for forwarding to the leader. With the resource's key
/// appended, it is also the envelope's context.
const FORWARDED_PREFIX: &str = "skein config 1 ";

/// What protects secrets between servers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Transit {
    /// Sends envelopes, and accepts nothing else.
    #[default]
    GossipKey,
    /// Relies on the peer port, which must authenticate its callers. Still opens envelopes, from
    /// servers that have not yet seen an adoption end.
    PeerTls,
}

impl DataKeys {
    pub fn set_transit(&self, transit: Transit) {
        self.state().transit = transit;
    }

    fn transit(&self) -> Transit {
        self.state().transit
    }

    /// Prepares a resource's value for forwarding to the leader.
    pub(crate) fn seal_forwarded(&self, key: &str, value: &[u8]) -> Vec<u8> {
        if self.transit() == Transit::PeerTls {
            return value.to_vec();
        }
        let context = format!("{FORWARDED_PREFIX}{key}");
        let envelope = self.0.gossip.seal_envelope(&context, value);
        [FORWARDED_PREFIX.as_bytes(), &envelope].concat()
    }

    /// Reverses `seal_forwarded`. Returns `None` if the value is not
    /// sealed.
    ///
    /// # Errors
    /// The value was sealed under another gossip key.
    pub fn open_forwarded(&self, key: &str, value: &[u8]) -> Option<Result<Vec<u8>, &'static str>> {
        let envelope = value.strip_prefix(FORWARDED_PREFIX.as_bytes())?;
        let context = format!("{FORWARDED_PREFIX}{key}");
        Some(self.0.gossip.open_envelope(&context, envelope).ok_or(
            "the node that forwarded this change uses a different gossip key; use the same \
             --gossip-key-file on all nodes",
        ))
    }

    /// All keys, as a message for another server.
    pub(super) fn export(&self) -> Vec<u8> {
        self.export_as(self.transit())
    }

    fn export_as(&self, transit: Transit) -> Vec<u8> {
        let text = self.to_file().text();
        match transit {
            Transit::PeerTls => [PLAIN_KEYS_PREFIX, &text].concat().into_bytes(),
            Transit::GossipKey => self.0.gossip.seal_envelope(KEYS_CONTEXT, text.as_bytes()),
        }
    }

    /// Merges and saves the keys from another server. Returns the version of that server's ring.
    pub(super) fn import(&self, message: &[u8]) -> Result<usize, String> {
        let text = match message.strip_prefix(PLAIN_KEYS_PREFIX.as_bytes()) {
            Some(text) if self.transit() == Transit::PeerTls => Some(text.to_vec()),
            _ => self.0.gossip.open_envelope(KEYS_CONTEXT, message),
        };
        let text = text.and_then(|text| String::from_utf8(text).ok()).ok_or(
            "received data keys that are sealed under a different gossip key; use the same \
             --gossip-key-file on all nodes",
        )?;
        let received = DataKeyRing::parse(&text).map_err(|error| error.to_string())?;
        let (version, newest) = (received.version(), received.newest().cloned());
        let merged = self.update(|ring| {
            ring.merge(received);
            Ok(())
        });
        merged.map_err(|error| error.to_string())?;
        if newest.is_some() {
            self.state().shared = newest;
            self.0.may_seal.notify_all();
        }
        Ok(version)
    }
}

impl DataKeyStore for DataKeys {
    fn share(&self, message: &[u8]) -> Result<Vec<u8>, String> {
        self.import(message)?;
        // Respond in the form of the request, which the caller can read.
        let is_plain = message.starts_with(PLAIN_KEYS_PREFIX.as_bytes());
        Ok(self.export_as(if is_plain {
            Transit::PeerTls
        } else {
            Transit::GossipKey
        }))
    }
}

#[cfg(test)]
mod tests {
    use mesh_gossip::KeyRing;

    use super::*;

    #[test]
    fn keys_without_an_envelope_are_exchanged_only_over_an_authenticated_port() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [caller, server] = [(0, "a"), (1, "b")].map(|(at, gossip)| {
            DataKeys::load(dirs[at].path(), KeyRing::parse(&gossip.repeat(64)).unwrap())
        });
        server.generate_first().unwrap();
        caller.set_transit(Transit::PeerTls);
        assert!(server.share(&caller.export()).is_err());

        server.set_transit(Transit::PeerTls);
        caller
            .import(&server.share(&caller.export()).unwrap())
            .unwrap();
        assert_eq!(caller.to_file().text(), server.to_file().text());
        assert_eq!(caller.seal_forwarded("key", b"value"), b"value");
    }
}
