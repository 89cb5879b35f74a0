//! Auth tokens, issued in exchange for a password.
//!
//! A token is sealed under a replicated key, so every member can verify it. It is valid for the TTL
//! after it was issued and, on a node where it is used, for the TTL after its last use. Whether the
//! user has changed since is checked by the state machine.
//!
//! ```text
//! base64url(nonce (24)  sealed(issued at, Unix ms (8)  auth revision (8)  user name)  tag (16))
//! ```

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305, XNonce};
use parking_lot::Mutex;
use store_mvcc::{Caller, TokenKey};

/// Associated data for domain separation, in case the key is ever used for something else.
const PURPOSE: &[u8] = b"skein auth token 1";
const NONCE: usize = 24;
/// Longer tokens are rejected without decoding; no valid user name produces one.
const TOKEN_BYTES_MAX: usize = 8 * 1024;
/// The most tokens whose last use is tracked. Further tokens are valid only from their issue time.
const REMEMBERED_MAX: usize = 65_536;

type Nonce = [u8; NONCE];

/// Verifies tokens and tracks their use on this node.
#[derive(Debug)]
pub(crate) struct Tokens {
    ttl_ms: u64,
    /// When each token was last used on this node.
    used: Mutex<HashMap<Nonce, u64>>,
}

/// The Unix time in milliseconds. The members' clocks must agree only within a fraction of the TTL.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    })
}

impl Tokens {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self {
            ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            used: Mutex::default(),
        }
    }

    /// Issues a token for the user `name`, whose password was verified at this auth revision.
    pub(crate) fn issue(key: TokenKey, name: &str, revision: u64, now_ms: u64) -> String {
        let nonce: Nonce = rand::random();
        let text = [
            &now_ms.to_be_bytes()[..],
            &revision.to_be_bytes()[..],
            name.as_bytes(),
        ]
        .concat();
        let payload = Payload {
            msg: &text,
            aad: PURPOSE,
        };
        let sealed = cipher(key).encrypt(XNonce::from_slice(&nonce), payload);
        let sealed = sealed.expect("a user name is far below the cipher's size limit");
        URL_SAFE_NO_PAD.encode([&nonce[..], &sealed].concat())
    }

    /// Returns the user of a valid, unexpired token, and extends the token's lifetime.
    pub(crate) fn open(&self, key: TokenKey, token: &[u8], now_ms: u64) -> Option<Caller> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk::<NONCE>()?;
        let payload = Payload {
            msg: sealed,
            aad: PURPOSE,
        };
        let text = cipher(key)
            .decrypt(XNonce::from_slice(nonce), payload)
            .ok()?;
        let (issued, text) = text.split_first_chunk()?;
        let (revision, name) = text.split_first_chunk()?;
        let name = std::str::from_utf8(name).ok()?.to_owned();
        let revision = u64::from_be_bytes(*revision);
        self.touch(*nonce, u64::from_be_bytes(*issued), now_ms)
            .then_some(Caller::User { name, revision })
    }

    fn touch(&self, nonce: Nonce, issued_ms: u64, now_ms: u64) -> bool {
        let is_fresh = |from: u64| now_ms < from.saturating_add(self.ttl_ms);
        let mut used = self.used.lock();
        let last = used.get(&nonce).copied();
        if !is_fresh(issued_ms) && !last.is_some_and(is_fresh) {
            used.remove(&nonce);
            return false;
        }
        if last.is_none() && used.len() >= REMEMBERED_MAX {
            used.retain(|_, last| is_fresh(*last));
        }
        if last.is_some() || used.len() < REMEMBERED_MAX {
            used.insert(nonce, now_ms);
        }
        true
    }
}

fn cipher(key: TokenKey) -> XChaCha20Poly1305 {
    XChaCha20Poly1305::new(&key.0.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: TokenKey = TokenKey([7; 32]);
    const START: u64 = 1_000_000;

    fn user(name: &str, revision: u64) -> Option<Caller> {
        let name = name.to_owned();
        Some(Caller::User { name, revision })
    }

    fn tokens() -> Tokens {
        Tokens::new(Duration::from_secs(300))
    }

    #[test]
    fn every_node_with_the_key_accepts_a_token() {
        let token = Tokens::issue(KEY, "ann", 9, START);
        for node in [tokens(), tokens()] {
            let opened = node.open(KEY, token.as_bytes(), START);
            assert_eq!(opened, user("ann", 9));
        }
        let other = TokenKey([8; 32]);
        assert_eq!(tokens().open(other, token.as_bytes(), START), None);
        assert_ne!(token, Tokens::issue(KEY, "ann", 9, START));
    }

    #[test]
    fn rejects_a_modified_or_truncated_token() {
        let token = Tokens::issue(KEY, "ann", 9, START).into_bytes();
        let node = tokens();
        for at in 0..token.len() {
            let mut changed = token.clone();
            changed[at] = if changed[at] == b'A' { b'B' } else { b'A' };
            assert_eq!(node.open(KEY, &changed, START), None, "{at}");
            assert_eq!(node.open(KEY, &token[..at], START), None, "{at}");
        }
        for strange in [&b""[..], b"abc.7", &[0xff; 40], &[b'A'; 9_000]] {
            assert_eq!(node.open(KEY, strange, START), None);
        }
    }

    #[test]
    fn use_extends_a_token_only_on_that_node() {
        let token = Tokens::issue(KEY, "ann", 9, START);
        let (used, idle) = (tokens(), tokens());
        let open = |node: &Tokens, after: u64| node.open(KEY, token.as_bytes(), START + after);
        for after in [0, 299_999, 500_000, 799_999] {
            assert!(open(&used, after).is_some(), "{after}");
        }
        assert!(open(&idle, 300_000).is_none());
        assert!(open(&used, 1_099_999).is_none());
        assert!(
            open(&used, 1_099_999).is_none(),
            "a rejected use does not extend it"
        );
    }

    #[test]
    fn the_number_of_tracked_tokens_is_bounded() {
        let node = tokens();
        for n in 0..REMEMBERED_MAX as u64 + 10 {
            let mut nonce = Nonce::default();
            nonce[..8].copy_from_slice(&n.to_be_bytes());
            assert!(node.touch(nonce, START, START));
        }
        assert_eq!(node.used.lock().len(), REMEMBERED_MAX);
        let later = START + 400_000;
        assert!(node.touch([9; NONCE], later, later));
        assert_eq!(node.used.lock().len(), 1, "expired entries were dropped");
    }
}
