//! Tests of the recovery key's text forms, encryption and signatures.

use super::*;

fn key(byte: u8) -> RecoveryKey {
    RecoveryKey {
        seed: [byte; KEY_BYTES],
    }
}

fn parse(text: &str) -> Result<RecoveryPublicKey, ParseRecoveryKeyError> {
    text.parse().map(|key: RecoveryKey| key.public_key())
}

#[test]
fn a_key_survives_an_editor_but_no_typo() {
    let (text, public) = (key(1).encode(), key(1).public_key());
    assert_eq!(parse(&format!("\u{feff}{text} \r\n")), Ok(public.clone()));
    for at in PRIVATE_PREFIX.len()..text.len() {
        let mut typo = text.clone();
        typo.replace_range(at..=at, if &text[at..=at] == "0" { "1" } else { "0" });
        assert_eq!(parse(&typo), Err(ParseRecoveryKeyError::Damaged));
        assert_eq!(parse(&text[..at]), Err(ParseRecoveryKeyError::Damaged));
    }
    let error = parse(&public.to_string());
    assert_eq!(error, Err(ParseRecoveryKeyError::PublicHalf));
    assert!(text.parse::<RecoveryPublicKey>().is_err());
    assert_eq!(format!("{:?}", key(1)), "RecoveryKey(..)");
}

#[test]
fn only_the_private_half_decrypts_and_signs() {
    let json = serde_json::to_string(&key(1).public_key()).unwrap();
    let public: RecoveryPublicKey = serde_json::from_str(&json).unwrap();
    let ciphertext = public.encrypt(b"keys");
    assert_eq!(key(1).decrypt(&ciphertext).unwrap(), b"keys");
    assert_eq!(key(2).decrypt(&ciphertext), None);
    for at in 0..ciphertext.len() {
        let mut damaged = ciphertext.clone();
        damaged[at] ^= 0x80;
        assert_eq!(key(1).decrypt(&damaged), None);
        assert_eq!(key(1).decrypt(&ciphertext[..at]), None);
    }
    assert!(public.verifies(b"root", &key(1).sign(b"root")));
    assert!(!public.verifies(b"other", &key(1).sign(b"root")));
    assert!(!public.verifies(b"root", &key(2).sign(b"root")));
}

#[test]
fn an_unusable_public_key_is_rejected_without_a_panic() {
    let small_order = encode(PUBLIC_PREFIX, &[0; 2 * KEY_BYTES]);
    assert!(small_order.parse::<RecoveryPublicKey>().is_err());
    for length in 0..=2 * KEY_BYTES + 1 {
        fuzz(&vec![0; length]);
        fuzz(&vec![0xff; length]);
    }
}

/// Pins the format. The values were computed with Python's `cryptography` package.
#[test]
fn decrypts_what_another_implementation_encrypted() {
    let key = "skein_recovery1_000g40o40k30e209185go38e1s8124gj2gahc5oo34d1m70t3ofp29juh8";
    let key: RecoveryKey = key.parse().unwrap();
    assert_eq!(key.public_key().id(), "3e9727039210b418");
    let ciphertext =
        b"ji7j0jpltpkovhham9atvne37d8p3skvl0ue20f0u9ebip19ep0eq0563f6aaph2tjq12knudkcldsr8gb10";
    let ciphertext = BASE32.decode(ciphertext).unwrap();
    assert_eq!(key.decrypt(&ciphertext).unwrap(), b"keys");
}
