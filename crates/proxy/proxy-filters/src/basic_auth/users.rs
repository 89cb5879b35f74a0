//! Checks passwords, and remembers the correct ones.

use std::sync::OnceLock;

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use proxy_config::filter::basic_auth::{BasicAuth, PasswordHash};
use sha_crypt::{PasswordVerifier as _, ShaCrypt};
use sha1::Sha1;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::md5_crypt;
use crate::credentials::Identity;

/// The time for MD5-crypt and SHA-crypt grows with the password, which any client chooses. htpasswd
/// and OpenSSL hash no longer ones.
const CRYPT_PASSWORD_BYTES_MAX: usize = 256;

/// Some clients omit the padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The users of one filter.
pub(super) struct UserTable {
    /// Sorted by name; never empty.
    users: Box<[User]>,
    /// Salts the digests of correct passwords.
    salt: [u8; 16],
    /// Chooses the stand-in for an unknown name. It is derived from the hashes, so that clients
    /// cannot predict it and all nodes choose alike.
    stand_in_seed: [u8; 32],
}

struct User {
    name: Box<str>,
    hash: PasswordHash,
    identity: Identity,
    /// The digest of a password that a slow hash has accepted.
    verified: OnceLock<[u8; 32]>,
}

/// A user name and password that are not verified yet.
#[derive(Clone)]
pub(super) struct Login {
    /// The user's position. For an unknown name it is that of a stand-in, whose hash is checked so
    /// that the response takes as long as for a wrong password.
    user: usize,
    is_known: bool,
    password: Vec<u8>,
}

impl UserTable {
    pub(super) fn new(settings: &BasicAuth) -> Self {
        let mut seed = Sha256::new();
        let mut users = Vec::new();
        for (name, hash) in &settings.users.0 {
            seed.update(hash.to_string());
            users.push(User {
                name: name.as_str().into(),
                hash: hash.clone(),
                identity: Identity::named(name, &settings.policy),
                verified: OnceLock::new(),
            });
        }
        Self {
            users: users.into(),
            salt: rand::random(),
            stand_in_seed: seed.finalize().into(),
        }
    }

    /// Decodes the credentials of an `Authorization` header; `None` if they are malformed.
    pub(super) fn login(&self, credentials: &[u8]) -> Option<Login> {
        let mut decoded = BASE64.decode(credentials).ok()?;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        let name = &decoded[..colon];
        let [a, b, c, d, ..] = salted_digest(&self.stand_in_seed, name);
        let stand_in = u32::from_le_bytes([a, b, c, d]) as usize % self.users.len();
        let found = self
            .users
            .binary_search_by(|user| user.name.as_bytes().cmp(name));
        decoded.drain(..=colon);
        Some(Login {
            user: found.unwrap_or(stand_in),
            is_known: found.is_ok(),
            password: decoded,
        })
    }

    /// `None` for an unknown name.
    pub(super) fn identity(&self, login: &Login) -> Option<&Identity> {
        login.is_known.then(|| &self.users[login.user].identity)
    }

    /// Whether the password is correct; `None` if that needs a slow hash.
    pub(super) fn check_quickly(&self, login: &Login) -> Option<bool> {
        let user = &self.users[login.user];
        match user.hash {
            PasswordHash::Sha1(_) => Some(self.check(login)),
            PasswordHash::Bcrypt(_) | PasswordHash::Md5Crypt(_) | PasswordHash::ShaCrypt(_) => {
                let digest = salted_digest(&self.salt, &login.password);
                let is_verified = bool::from(user.verified.get()?.ct_eq(&digest));
                (is_verified && login.is_known).then_some(true)
            }
        }
    }

    /// Whether the password is correct. A slow hash may block for seconds.
    pub(super) fn check(&self, login: &Login) -> bool {
        let user = &self.users[login.user];
        let is_correct = verify(&login.password, &user.hash) && login.is_known;
        if is_correct {
            user.verified
                .get_or_init(|| salted_digest(&self.salt, &login.password));
        }
        is_correct
    }
}

fn verify(password: &[u8], hash: &PasswordHash) -> bool {
    match hash {
        PasswordHash::Sha1(expected) => {
            let digest: [u8; 20] = Sha1::digest(password).into();
            digest.ct_eq(expected).into()
        }
        PasswordHash::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
        _ if password.len() > CRYPT_PASSWORD_BYTES_MAX => false,
        PasswordHash::Md5Crypt(hash) => md5_crypt::verify(password, hash),
        PasswordHash::ShaCrypt(hash) => ShaCrypt::default()
            .verify_password(password, &**hash)
            .is_ok(),
    }
}

fn salted_digest(salt: &[u8], data: &[u8]) -> [u8; 32] {
    Sha256::new_with_prefix(salt)
        .chain_update(data)
        .finalize()
        .into()
}
