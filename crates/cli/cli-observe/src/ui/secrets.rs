//! Guesses which values are credentials, so that they stay off the screen until they are asked for.

/// A name is sensitive if it contains one of these in either case, or ends in `key`.
const SENSITIVE_WORDS: [&str; 8] = [
    "pass",
    "pwd",
    "dsn",
    "secret",
    "token",
    "credential",
    "private",
    "salt",
];
/// Words that end in `key`, but do not name one.
const ORDINARY_WORDS: [&str; 7] = [
    "donkey", "hockey", "jockey", "lackey", "monkey", "turkey", "whiskey",
];

pub(super) fn is_sensitive(key: &[u8]) -> bool {
    let name = String::from_utf8_lossy(key).to_ascii_lowercase();
    let last_word = name.rsplit(|it: char| !it.is_alphabetic()).next();
    // `monKey` is two words.
    let is_ordinary =
        !key.ends_with(b"Key") && last_word.is_some_and(|it| ORDINARY_WORDS.contains(&it));
    (name.ends_with("key") && !is_ordinary)
        || SENSITIVE_WORDS.iter().any(|word| name.contains(word))
}

/// Whether `text` may be a URL with a password, or a document with a sensitive field.
pub(super) fn holds_credentials(text: &str) -> bool {
    let has_user = |(_, rest): (&str, &str)| rest.contains('@') || rest.ends_with('…');
    let names_a_key = text
        .split([':', '='])
        .rev()
        .skip(1)
        .any(|field| is_sensitive(field.trim_end_matches(['"', '\'', ' ']).as_bytes()));
    names_a_key || text.contains("PRIVATE KEY") || text.split_once("://").is_some_and(has_user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_hides_what_looks_like_a_secret() {
        for key in [
            "shop/db_pass",
            "shop/stripe_key",
            "shop/tls.key",
            "API-KEY",
            "apikey",
            "commonkey",
            "ceph/monKey",
            "monkey/password",
            "a/Secret/b",
        ] {
            assert!(is_sensitive(key.as_bytes()), "{key}");
        }
        for value in [
            "postgres://ann:hunter2@db/shop",
            "-----BEGIN EC PRIVATE KEY----- MHcC",
            r#"{"user": "ann", "password": "hunter2"}"#,
            "HOST=db API_KEY=123",
        ] {
            assert!(holds_credentials(value), "{value}");
        }
        for key in ["/skein/keys/shop/workers", "monkey", "zoo/big_Turkey"] {
            assert!(!is_sensitive(key.as_bytes()), "{key}");
        }
        for value in [
            "4",
            "https://example.com/a",
            r#"{"host": "db1"}"#,
            "no password needed",
        ] {
            assert!(!holds_credentials(value), "{value}");
        }
    }
}
