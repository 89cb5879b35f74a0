//! Tests of valid and invalid key files.

use super::*;

const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const BASE64: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const OTHER: &str = "7Z6wVY2o2tWkEn9x-0_bSGDmHB1bh2rZ7rB8T8GQ1jw";

#[test]
fn hexadecimal_and_base64_are_the_same_key() {
    let hex = KeyRing::parse(HEX).unwrap();
    let base64 = KeyRing::parse(BASE64).unwrap();
    assert_eq!(hex.primary().id, base64.primary().id);
    let from_windows = format!("\u{feff}{BASE64}\r\n");
    for text in [
        &*HEX.to_uppercase(),
        BASE64.trim_end_matches('='),
        &from_windows,
    ] {
        assert_eq!(KeyRing::parse(text).unwrap().primary().id, hex.primary().id);
    }
    assert_ne!(hex.primary().id, KeyRing::development().primary().id);
}

#[test]
fn the_first_key_seals_and_every_key_is_found() {
    let text = format!("# rotated in May\n\n  {OTHER}  # new\n{HEX}\n");
    let ring = KeyRing::parse(&text).unwrap();
    let old = KeyRing::parse(HEX).unwrap();
    assert_eq!(
        ring.primary().id,
        KeyRing::parse(OTHER).unwrap().primary().id
    );
    assert!(ring.find(old.primary().id).is_some());
    assert!(old.find(ring.primary().id).is_none());
}

#[test]
fn errors_name_the_line_and_never_the_key() {
    let parse = |text: &str| KeyRing::parse(text).err();
    assert_eq!(parse(""), Some(KeyParseError::Empty));
    assert_eq!(parse("# nothing\n"), Some(KeyParseError::Empty));
    assert_eq!(
        parse(&format!("{HEX}\n{BASE64}")),
        Some(KeyParseError::Repeated(2))
    );
    for bad in [
        "secret",
        &HEX[1..],
        &HEX[2..],
        &BASE64[4..],
        "é",
        "====",
        &format!("{BASE64}="),
    ] {
        assert_eq!(
            parse(&format!("\n{bad}")),
            Some(KeyParseError::Line(2)),
            "{bad}"
        );
    }
    // The last digit carries bits beyond the 32nd byte.
    assert_eq!(
        parse(&BASE64.replace("8=", "9=")),
        Some(KeyParseError::Line(1))
    );
    let many: String = (0..=KEYS_MAX).map(|n| format!("{n:064x}\n")).collect();
    assert_eq!(parse(&many), Some(KeyParseError::TooMany));
}

#[test]
fn load_errors_name_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("gossip.key");
    let absent = KeyRing::load(&path).unwrap_err();
    assert!(matches!(absent, KeyError::Read { .. }));
    assert!(absent.to_string().contains("gossip.key"), "{absent}");

    std::fs::write(&path, format!("{BASE64}\n")).unwrap();
    assert!(!KeyRing::load(&path).unwrap().has_development_key());

    std::fs::write(&path, "x".repeat(70_000)).unwrap();
    let long = KeyRing::load(&path).unwrap_err();
    assert!(
        matches!(
            long,
            KeyError::Invalid {
                error: KeyParseError::TooLong,
                ..
            }
        ),
        "{long}"
    );
}

#[test]
fn the_development_key_is_recognized_in_any_form() {
    assert!(KeyRing::development().has_development_key());
    let hex: String = DEVELOPMENT_KEY
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    assert!(KeyRing::parse(&hex).unwrap().has_development_key());
    assert!(
        KeyRing::parse(&format!("{BASE64}\n{hex}"))
            .unwrap()
            .has_development_key()
    );
}

#[test]
fn debug_output_has_ids_only() {
    let shown = format!("{:?}", KeyRing::parse(HEX).unwrap());
    assert!(shown.len() < 60, "{shown}");
}

#[test]
fn the_hash_secret_depends_only_on_the_first_key() {
    let [old, new] = ["11", "22"].map(|byte| byte.repeat(KEY_BYTES));
    let secret = |text: &str| KeyRing::parse(text).unwrap().hash_secret();
    assert_eq!(secret(&old), secret(&format!("{old}\n{new}")));
    assert_ne!(secret(&old), secret(&new));
}
