//! What the filter entrusts to browsers, the provider and the store, and its encryption.

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::api::request::Claims;
use crate::session_store::{SessionId, UserId};
use crate::withheld::DROPPED;

/// Precedes the JSON of a session with dropped claims. Skein 0.3 would take those for absent, so it
/// must fail to parse the session.
const PARTIAL: u8 = b'!';

/// A login in progress, which travels in the `state` parameter. Times are seconds since the epoch.
#[derive(Serialize, Deserialize)]
pub(super) struct Login {
    /// The value of a cookie, so that only the browser that started the login can finish it.
    pub(super) browser: String,
    /// The PKCE code verifier (RFC 7636).
    pub(super) verifier: String,
    pub(super) origin: String,
    /// The path and query to return to.
    pub(super) target: String,
    /// The digest of a longer target, which is in a cookie.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) long_target: Option<String>,
    pub(super) expires: u64,
}

/// The content of the session cookie: all that a request needs.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) id: SessionId,
    /// The scheme and host. A listener's filter serves hosts of several namespaces.
    pub(super) site: String,
    pub(super) started: u64,
    pub(super) refresh_at: u64,
    /// When the refresh was first due, if an outage has postponed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stale_since: Option<u64>,
    pub(super) claims: Claims,
    pub(super) access_token: Option<String>,
}

/// The value of a session in the store.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) session: Session,
    pub(super) refresh_token: Option<String>,
    pub(super) logout_hint: Option<String>,
    /// The names in the last UserInfo response.
    #[serde(default)]
    pub(super) userinfo_claims: Vec<String>,
    /// A node is refreshing the session until then.
    pub(super) locked_until: u64,
}

/// A type that is encrypted. Its purpose keeps it from being taken for another.
pub(super) trait Sealed: Serialize + DeserializeOwned {
    const PURPOSE: &'static str;

    fn is_partial(&self) -> bool {
        false
    }
}

impl Sealed for Login {
    const PURPOSE: &'static str = "login";
}

impl Sealed for Session {
    const PURPOSE: &'static str = "session";

    fn is_partial(&self) -> bool {
        self.claims.contains_key(DROPPED)
    }
}

impl Sealed for Stored {
    const PURPOSE: &'static str = "stored";

    fn is_partial(&self) -> bool {
        self.session.is_partial()
    }
}

impl Login {
    pub(super) fn nonce(&self) -> String {
        digest(&format!("nonce {}", self.verifier))
    }
}

/// The keys of one filter.
pub(super) struct Keys {
    /// GCM-SIV, because any client can make the filter use up random nonces.
    cipher: LessSafeKey,
    users: hmac::Key,
    pub(super) realm_token: Vec<u8>,
}

impl Keys {
    /// Filters with another `scope` get unrelated keys from the same secret.
    pub(super) fn derive(secret: &[u8], scope: &str) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derive = |usage: &str| hmac::sign(&secret, format!("{usage}\n{scope}").as_bytes());
        let key = UnboundKey::new(&AES_256_GCM_SIV, derive("cipher").as_ref());
        Self {
            cipher: LessSafeKey::new(key.expect("SHA-256 has the key's length")),
            users: hmac::Key::new(hmac::HMAC_SHA256, derive("users").as_ref()),
            realm_token: derive("realm").as_ref().to_vec(),
        }
    }

    /// It is keyed, so that the store does not learn the subject.
    pub(super) fn user_id(&self, claims: &Claims) -> UserId {
        let subject = claims.get("sub").and_then(|it| it.as_str());
        let tag = hmac::sign(&self.users, subject.unwrap_or_default().as_bytes());
        let half = tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        UserId::new(u128::from_be_bytes(*half))
    }

    /// Each call returns a different text.
    pub(super) fn seal<T: Sealed>(&self, value: &T) -> String {
        let mut bytes = serde_json::to_vec(value).expect("it is plain data");
        if value.is_partial() {
            bytes.insert(0, PARTIAL);
        }
        let random: [u8; NONCE_LEN] = rand::random();
        let nonce = Nonce::assume_unique_for_key(random);
        let sealed = self
            .cipher
            .seal_in_place_append_tag(nonce, Aad::from(T::PURPOSE), &mut bytes);
        sealed.expect("it is far below the cipher's limit");
        bytes.extend(random);
        BASE64.encode(bytes)
    }

    pub(super) fn open<T: Sealed>(&self, text: &[u8]) -> Option<T> {
        let mut bytes = BASE64.decode(text).ok()?;
        let (bytes, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let json = self
            .cipher
            .open_in_place(nonce, Aad::from(T::PURPOSE), bytes);
        let json: &[u8] = json.ok()?;
        serde_json::from_slice(json.strip_prefix(&[PARTIAL]).unwrap_or(json)).ok()
    }
}

/// SHA-256 in base64url.
pub(super) fn digest(text: &str) -> String {
    BASE64.encode(Sha256::digest(text))
}

/// 256 bits in base64url.
pub(super) fn random_text() -> String {
    BASE64.encode(rand::random::<[u8; 32]>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_with_all_its_claims_has_the_format_of_0_3() {
        let json =
            r#"{"id":1,"site":"s","started":2,"refresh_at":3,"claims":{},"access_token":null}"#;
        let mut session: Session = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&session).unwrap(), json);
        assert!(!session.is_partial());
        session.claims.insert(DROPPED.into(), vec!["groups"].into());
        let keys = Keys::derive(b"secret", "scope");
        let opened: Session = keys.open(keys.seal(&session).as_bytes()).unwrap();
        assert!(opened.is_partial());
    }
}
