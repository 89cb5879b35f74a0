//! Auth tokens, issued in exchange for a password.
//!
//! A token is sealed under a replicated key, so every member can verify it. It is valid for the TTL
//! after it was issued or last used, and an open stream counts as use. The members exchange the last
//! uses (see `token_sync`). Whether the user has changed since is checked by the state machine.
//!
//! ```text
//! base64url(nonce (24)  sealed(issued at, Unix ms (8)  auth revision (8)  user name)  tag (16))
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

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
/// How often per TTL the members exchange the last uses.
const SYNCS_PER_TTL: u64 = 10;

/// Identifies a token, but cannot be used in its place.
pub(super) type Nonce = [u8; NONCE];

/// Verifies tokens and tracks their use.
#[derive(Debug)]
pub(crate) struct Tokens {
    ttl_ms: u64,
    used: Mutex<HashMap<Nonce, Usage>>,
}

#[derive(Debug, Default)]
struct Usage {
    /// The last known use on any member, in Unix milliseconds.
    last_ms: u64,
    /// The open streams on this node.
    streams: usize,
    /// Unset while the token was used only right after the login, as most are. Its issue time is
    /// then all that other members need.
    is_shared: bool,
}

impl Usage {
    fn last_use(&self, now_ms: u64) -> u64 {
        if self.streams > 0 {
            now_ms
        } else {
            self.last_ms
        }
    }
}

/// The contents of an authentic token, which may have expired.
pub(super) struct Claims {
    pub(super) caller: Caller,
    nonce: Nonce,
    issued_ms: u64,
}

/// Keeps a token in use until it is dropped.
pub(super) struct TokenHold {
    tokens: Arc<Tokens>,
    nonce: Nonce,
}

impl Drop for TokenHold {
    fn drop(&mut self) {
        if let Some(usage) = self.tokens.used.lock().get_mut(&self.nonce) {
            usage.streams = usage.streams.saturating_sub(1);
            usage.last_ms = now_ms();
        }
    }
}

/// The Unix time in milliseconds. The members' clocks must agree only within a fraction of the TTL.
pub(crate) fn now_ms() -> u64 {
    let since = host::wall_clock().duration_since(UNIX_EPOCH);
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
        let sealed = cipher(key).encrypt(&XNonce::from(nonce), payload);
        let sealed = sealed.expect("a user name is far below the cipher's size limit");
        URL_SAFE_NO_PAD.encode([&nonce[..], &sealed].concat())
    }

    /// Returns the user of a valid, unexpired token, and extends the token's lifetime.
    pub(crate) fn open(&self, key: TokenKey, token: &[u8], now_ms: u64) -> Option<Caller> {
        let claims = Self::unseal(key, token)?;
        self.touch(claims.nonce, claims.issued_ms, now_ms)
            .then_some(claims.caller)
    }

    /// Keeps a valid, unexpired token from expiring.
    pub(super) fn hold(
        self: &Arc<Self>,
        key: TokenKey,
        token: &[u8],
        now_ms: u64,
    ) -> Option<TokenHold> {
        let Claims {
            nonce, issued_ms, ..
        } = Self::unseal(key, token)?;
        if !self.touch(nonce, issued_ms, now_ms) {
            return None;
        }
        let mut used = self.used.lock();
        let usage = used.get_mut(&nonce)?;
        usage.streams += 1;
        usage.is_shared = true;
        let tokens = Arc::clone(self);
        Some(TokenHold { tokens, nonce })
    }

    /// Verifies a token, regardless of its age.
    pub(super) fn unseal(key: TokenKey, token: &[u8]) -> Option<Claims> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk::<NONCE>()?;
        let payload = Payload {
            msg: sealed,
            aad: PURPOSE,
        };
        let text = cipher(key).decrypt(&XNonce::from(*nonce), payload).ok()?;
        let (issued, text) = text.split_first_chunk()?;
        let (revision, name) = text.split_first_chunk()?;
        let name = std::str::from_utf8(name).ok()?.to_owned();
        let revision = u64::from_be_bytes(*revision);
        Some(Claims {
            caller: Caller::User { name, revision },
            nonce: *nonce,
            issued_ms: u64::from_be_bytes(*issued),
        })
    }

    pub(super) fn sync_interval(&self) -> Duration {
        Duration::from_millis(self.ttl_ms / SYNCS_PER_TTL)
    }

    /// The last uses that other members need, in a reproducible order.
    pub(super) fn last_uses(&self, now_ms: u64) -> Vec<(Nonce, u64)> {
        let used = self.used.lock();
        let shared = used.iter().filter(|(_, usage)| usage.is_shared);
        let mut uses: Vec<_> = shared
            .map(|(nonce, usage)| (*nonce, usage.last_use(now_ms)))
            .filter(|(_, last_ms)| self.is_fresh(*last_ms, now_ms))
            .collect();
        drop(used);
        uses.sort_unstable();
        uses
    }

    /// Adds another member's last uses.
    pub(super) fn merge(&self, uses: impl IntoIterator<Item = (Nonce, u64)>, now_ms: u64) {
        let mut used = self.used.lock();
        used.retain(|_, usage| self.is_fresh(usage.last_use(now_ms), now_ms));
        for (nonce, last_ms) in uses {
            if used.len() < REMEMBERED_MAX || used.contains_key(&nonce) {
                let usage = used.entry(nonce).or_default();
                // That member's clock may be ahead.
                usage.last_ms = usage.last_ms.max(last_ms.min(now_ms));
                usage.is_shared = true;
            }
        }
    }

    fn is_fresh(&self, from_ms: u64, now_ms: u64) -> bool {
        now_ms < from_ms.saturating_add(self.ttl_ms)
    }

    fn touch(&self, nonce: Nonce, issued_ms: u64, now_ms: u64) -> bool {
        let is_fresh = |from: u64| self.is_fresh(from, now_ms);
        let mut used = self.used.lock();
        let last = used.get(&nonce).map(|usage| usage.last_use(now_ms));
        if !is_fresh(issued_ms) && !last.is_some_and(is_fresh) {
            used.remove(&nonce);
            return false;
        }
        if last.is_none() && used.len() >= REMEMBERED_MAX {
            used.retain(|_, usage| is_fresh(usage.last_use(now_ms)));
        }
        if last.is_some() || used.len() < REMEMBERED_MAX {
            let usage = used.entry(nonce).or_default();
            usage.last_ms = now_ms;
            usage.is_shared |= now_ms.saturating_sub(issued_ms) > self.ttl_ms / SYNCS_PER_TTL;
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
    fn a_merged_use_counts_from_when_it_happened() {
        let token = Tokens::issue(KEY, "ann", 9, START);
        let open = |node: &Tokens, after: u64| node.open(KEY, token.as_bytes(), START + after);
        let used = tokens();
        assert!(open(&used, 1).is_some());
        assert!(used.last_uses(START + 1).is_empty());
        assert!(open(&used, 200_000).is_some());
        for (after, is_valid) in [(499_999, true), (500_000, false)] {
            let other = tokens();
            other.merge(used.last_uses(START + 400_000), START + 400_000);
            assert_eq!(open(&other, after).is_some(), is_valid, "{after}");
        }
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
