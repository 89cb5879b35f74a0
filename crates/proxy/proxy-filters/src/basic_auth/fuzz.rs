//! The fuzz target for htpasswd text.

use proxy_config::filter::basic_auth::{PasswordHash, Users};

/// Every hash that the config accepts has a stored form, and is one that its verifier reads.
pub(crate) fn htpasswd(bytes: &[u8]) {
    let Ok(Users(users)) = String::from_utf8_lossy(bytes).parse() else {
        return;
    };
    for hash in users.values() {
        assert_eq!(hash.to_string().parse().as_ref(), Ok(hash));
        if let PasswordHash::Bcrypt(text) = hash {
            assert!(text.parse::<bcrypt::HashParts>().is_ok());
        }
        if let PasswordHash::ShaCrypt(text) = hash {
            assert!(sha_crypt::PasswordHashRef::new(text).is_ok());
        }
    }
}
