//! Session tickets that every node with the same listener can decrypt.
//!
//! A ticket is `key id | salt | AES-256-GCM(session)`. Its encryption key is derived from a shared
//! key, the salt and a *binding*: a digest of the listener's name and private keys. So the shared
//! key alone opens no ticket. rustls resumes a session only for its original server name.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use parking_lot::RwLock;
use rustls::server::ProducesTickets;

use crate::clock::now;
use crate::load::material::CertificatePem;
use crate::load::pem_contents::private_key;
use crate::provider::sha256;
use crate::source::LoadError;

/// The lifetime that clients are given for a ticket, in seconds.
const TICKET_LIFETIME: u64 = 6 * 3600;
const ID_BYTES: usize = 16;
const SALT_BYTES: usize = 16;
/// rustls does not promise a stable encoding of sessions, so releases do not share tickets.
const FORMAT: &str = concat!("skein ticket ", env!("CARGO_PKG_VERSION"));

/// One of the keys that the nodes share.
pub struct TicketKey {
    id: [u8; ID_BYTES],
    secret: hmac::Key,
    issues: Range<u64>,
}

impl TicketKey {
    /// How long a key may encrypt tickets, in seconds from its activation.
    pub const ISSUES_FOR: u64 = 6 * 3600;
    /// How long a key decrypts tickets, in seconds from its activation.
    pub const LIFETIME: u64 = Self::ISSUES_FOR + TICKET_LIFETIME;

    /// A key that decrypts at once, and encrypts from `active_from`, in seconds since the Unix epoch.
    pub fn new(secret: &[u8; 32], active_from: u64) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let mut id = [0; ID_BYTES];
        id.copy_from_slice(&hmac::sign(&secret, b"id").as_ref()[..ID_BYTES]);
        Self {
            id,
            secret,
            issues: active_from..active_from.saturating_add(Self::ISSUES_FOR),
        }
    }

    fn is_expired(&self, now: u64) -> bool {
        now >= self.issues.start.saturating_add(Self::LIFETIME)
    }

    /// Each ticket has its own key, so the nonce is constant and a key has no usage limit.
    fn cipher(&self, binding: Binding, salt: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let derived = hmac::sign(&self.secret, &[&binding.0[..], salt].concat());
        let key = UnboundKey::new(&AES_256_GCM, derived.as_ref()).ok()?;
        Some((
            LessSafeKey::new(key),
            Nonce::assume_unique_for_key([0; NONCE_LEN]),
        ))
    }

    fn seal(&self, binding: Binding, session: &[u8]) -> Option<Vec<u8>> {
        let (mut salt, mut body) = ([0; SALT_BYTES], session.to_vec());
        aws_lc_rs::rand::fill(&mut salt).ok()?;
        let (key, nonce) = self.cipher(binding, &salt)?;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut body)
            .ok()?;
        Some([&self.id[..], &salt[..], &body[..]].concat())
    }

    fn open(&self, binding: Binding, ticket: &[u8]) -> Option<Vec<u8>> {
        let (salt, body) = ticket.get(ID_BYTES..)?.split_at_checked(SALT_BYTES)?;
        let (key, nonce) = self.cipher(binding, salt)?;
        let mut body = body.to_vec();
        let length = key
            .open_in_place(nonce, Aad::empty(), &mut body)
            .ok()?
            .len();
        body.truncate(length);
        Some(body)
    }
}

impl fmt::Debug for TicketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TicketKey({:?})", self.issues)
    }
}

/// A node's copy of the shared keys. Clones share it, and are equal.
#[derive(Debug, Clone, Default)]
pub struct TicketKeys(Arc<RwLock<Arc<[TicketKey]>>>);

impl TicketKeys {
    /// Replaces all keys. They are in the order of their activation.
    pub fn set(&self, keys: Vec<TicketKey>) {
        *self.0.write() = keys.into();
    }

    /// Whether new tickets use a shared key. Otherwise each listener uses a key of its own.
    pub fn is_issuing(&self) -> bool {
        self.get().iter().any(|key| key.issues.contains(&now()))
    }

    fn get(&self) -> Arc<[TicketKey]> {
        Arc::clone(&self.0.read())
    }
}

impl PartialEq for TicketKeys {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for TicketKeys {}

/// How a listener shares its tickets with other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedTickets {
    /// The node's keys.
    pub keys: TicketKeys,
    /// Identifies the listener on every node. No other listener accepts its tickets.
    pub listener: String,
}

/// A digest of what a ticket is valid for. It is secret once it covers a private key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Binding([u8; 32]);

impl Binding {
    pub(crate) fn of_key(pem: CertificatePem<'_>) -> Result<Self, LoadError> {
        Ok(Self::of(private_key(pem.key_source, pem.key)?.secret_der()))
    }

    fn of(bytes: &[u8]) -> Self {
        Self(sha256([FORMAT.as_bytes(), bytes].concat()))
    }

    fn and(self, other: Self) -> Self {
        Self::of(&[self.0, other.0].concat())
    }
}

/// Encrypts and decrypts the tickets of one listener.
#[derive(Clone)]
pub(crate) struct Ticketer {
    shared: TicketKeys,
    /// Used while no shared key is active. It rotates every six hours.
    local: Arc<dyn ProducesTickets>,
    listener: Binding,
    /// `None` without a private key, which leaves only `local`.
    binding: Option<Binding>,
    /// The binding before the last change of certificates, and when its last ticket expires.
    previous: Option<(Binding, u64)>,
    /// Replaces both in the copy for a handshake with a managed certificate.
    managed: OnceLock<Binding>,
}

impl Ticketer {
    /// Also accepts the tickets of `before`. `None` if the system has no source of randomness.
    pub(crate) fn new(
        shared: Option<&SharedTickets>,
        private_keys: impl Iterator<Item = Binding>,
        before: Option<&Self>,
    ) -> Option<Self> {
        let listener = Binding::of(shared.map_or("", |it| &it.listener).as_bytes());
        let digests: Vec<_> = private_keys.map(|key| key.0).collect();
        let binding =
            (!digests.is_empty()).then(|| listener.and(Binding::of(digests.as_flattened())));
        Some(Self {
            shared: shared.map(|it| it.keys.clone()).unwrap_or_default(),
            local: match before {
                Some(before) => Arc::clone(&before.local),
                None => rustls::crypto::aws_lc_rs::Ticketer::new().ok()?,
            },
            listener,
            binding,
            managed: OnceLock::new(),
            previous: before.and_then(|before| match before.binding == binding {
                true => before.previous,
                false => Some((before.binding?, now() + TICKET_LIFETIME)),
            }),
        })
    }

    /// Binds the copy for one handshake to a managed certificate, which only some of the listener's
    /// nodes may have.
    pub(crate) fn bind_to(&self, private_key: Binding) {
        self.managed.get_or_init(|| self.listener.and(private_key));
    }

    fn seal(&self, session: &[u8], now: u64) -> Option<Vec<u8>> {
        let keys = self.shared.get();
        match keys
            .iter()
            .rfind(|key| key.issues.contains(&now))
            .zip(self.managed.get().copied().or(self.binding))
        {
            Some((key, binding)) => key.seal(binding, session),
            None => self.local.encrypt(session),
        }
    }

    fn open(&self, ticket: &[u8], now: u64) -> Option<Vec<u8>> {
        let keys = self.shared.get();
        let Some(key) = keys
            .iter()
            .find(|key| ticket.starts_with(&key.id) && !key.is_expired(now))
        else {
            return self.local.decrypt(ticket);
        };
        if let Some(binding) = self.managed.get() {
            return key.open(*binding, ticket);
        }
        let previous = self
            .previous
            .and_then(|(binding, until)| (now < until).then_some(binding));
        let mut bindings = self.binding.into_iter().chain(previous);
        bindings.find_map(|binding| key.open(binding, ticket))
    }
}

impl ProducesTickets for Ticketer {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        TICKET_LIFETIME as u32
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.seal(session, now())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.open(ticket, now())
    }
}

impl fmt::Debug for Ticketer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The bindings are omitted because they are secret.
        f.write_str("Ticketer")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1000;

    fn node(private_keys: &[u8]) -> Ticketer {
        let shared = SharedTickets {
            keys: TicketKeys::default(),
            listener: "edge".into(),
        };
        shared.keys.set(vec![TicketKey::new(&[1; 32], START)]);
        let private_keys = private_keys.iter().map(|key| Binding::of(&[*key]));
        Ticketer::new(Some(&shared), private_keys, None).unwrap()
    }

    #[test]
    fn a_ticket_key_decrypts_before_and_after_the_time_in_which_it_encrypts() {
        let (a, b) = (node(&[1]), node(&[1]));
        let (retired, expired) = (START + TicketKey::ISSUES_FOR, START + TicketKey::LIFETIME);
        for (issued, used, is_shared) in [
            (START - 1, START, false),
            (START, START - 1, true),
            (retired - 1, expired - 1, true),
            (retired - 1, expired, false),
            (retired, retired, false),
        ] {
            let ticket = a.seal(b"session", issued).unwrap();
            assert_eq!(a.open(&ticket, issued).unwrap(), b"session");
            assert_eq!(
                b.open(&ticket, used).is_some(),
                is_shared,
                "{issued} {used}"
            );
        }
    }

    #[test]
    fn a_ticket_opens_only_with_its_private_keys() {
        let managed = |key| {
            let ticketer = node(&[1]);
            ticketer.bind_to(Binding::of(&[key]));
            ticketer
        };
        let all = || [node(&[]), node(&[1]), node(&[1, 2]), managed(3), managed(4)];
        for (from, a) in all().iter().enumerate() {
            let ticket = a.seal(b"session", START).unwrap();
            for (to, b) in all().iter().enumerate() {
                assert_eq!(b.open(&ticket, START).is_some(), from == to && from > 0);
            }
        }
    }

    #[test]
    fn a_truncated_or_altered_ticket_is_refused() {
        let node = node(&[1]);
        let ticket = node.seal(b"session", START).unwrap();
        for at in 0..ticket.len() {
            let mut altered = ticket.clone();
            altered[at] ^= 1;
            assert_eq!(node.open(&altered, START), None);
            assert_eq!(node.open(&ticket[..at], START), None);
        }
    }
}
