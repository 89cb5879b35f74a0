//! A challenge, as nodes need it to respond to the CA.

use model::ChallengeType;
use serde::{Deserialize, Serialize};

use crate::error::{Error, ErrorKind};

/// CAs use 43 characters.
const TOKEN_BYTES_MAX: usize = 256;

/// A challenge and its response. Neither is secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// The challenge's type.
    pub kind: ChallengeType,
    /// The last segment of an HTTP-01 request's path.
    pub token: String,
    /// The token and the thumbprint of the account's key (RFC 8555, 8.1).
    pub key_authorization: String,
}

impl Challenge {
    /// Checks the token, which nodes will serve to any client (RFC 8555, 8.3).
    pub(crate) fn new(kind: ChallengeType, token: &str, response: &str) -> Result<Self, Error> {
        let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        if !(1..=TOKEN_BYTES_MAX).contains(&token.len()) || !token.bytes().all(is_base64url) {
            let text = "the CA's challenge has a malformed token";
            return Err(Error::new(ErrorKind::Rejected, text));
        }
        Ok(Self {
            kind,
            token: token.to_owned(),
            key_authorization: response.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_a_token_that_is_not_base64url() {
        let is_accepted = |token: &str| Challenge::new(ChallengeType::Http01, token, "").is_ok();
        assert!(is_accepted("aZ09-_"));
        for token in ["", "../a", "<script>", &"a".repeat(257)] {
            assert!(!is_accepted(token), "{token}");
        }
    }
}
