//! The spellings of durations and sizes, their canonical text, and the ambiguous ones.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

#[test]
fn durations_are_written_in_their_largest_whole_unit() {
    for (canonical, millis, spellings) in [
        (
            "250ms",
            250,
            &[
                "0.25s",
                ".25s",
                "250 ms",
                "250MS",
                "250000us",
                "0.250000000s",
            ][..],
        ),
        ("70ms", 70, &["0.07s", "7e1ms", "70000000ns"]),
        (
            "1s",
            1000,
            &[
                "1000ms",
                "1_000ms",
                "1.0s",
                "1S",
                " 1 second\n",
                "+1s",
                "PT1S",
            ],
        ),
        ("90s", 90_000, &["1.5m", "1m30s", "1 min 30 sec", "PT1M30S"]),
        (
            "90m",
            5_400_000,
            &["1h30m", "1.5h", "1h30m0s", "1\u{a0}hour 30 minutes"],
        ),
        (
            "14d",
            1_209_600_000,
            &["2w", "14 days", "336h", "P14D", "P13DT24H"],
        ),
        ("0s", 0, &["0", "0ms", "0.0"]),
    ] {
        for text in spellings.iter().chain([&canonical]) {
            let time: Time = text.parse().unwrap();
            assert_eq!(
                (time.0.as_millis(), &*time.to_string()),
                (millis, canonical),
                "{text}"
            );
        }
    }
}

#[test]
fn an_ambiguous_or_invalid_duration_is_rejected_with_the_cause() {
    for (cause, texts) in [
        (
            "is not a duration",
            &["", "s", "-1s", "1sx", "٣s", "1h30", "1..5s", "1y", "P"][..],
        ),
        ("has no unit", &["5", "0.25", "99999999999999999999"]),
        ("minutes or months", &["5M", "P1M"]),
        ("decimals or thousands", &["0,25s", "1,500ms"]),
        ("finer than a millisecond", &["0.0005s", "1us", "1e-999s"]),
        (
            "more than 365 days",
            &["366d", "99999999999999999999d", "1e999s"],
        ),
    ] {
        for text in texts {
            let error = text.parse::<Time>().unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
    assert_eq!(parse_duration("87600h").unwrap().as_secs(), 87_600 * 3600);
}

#[test]
fn sizes_are_written_in_their_largest_whole_unit() {
    for (canonical, bytes, spellings) in [
        (
            "64KiB",
            65536,
            &["65536", "65536B", "64 KiB", "64kib", "64Ki", "65_536 bytes"][..],
        ),
        ("1536KiB", 1_572_864, &["1.5MiB", "1.572864e+06"]),
        ("1127B", 1127, &["1.1KiB"]),
        ("1024GiB", 1 << 40, &["1TiB"]),
        ("0B", 0, &["0", "0MiB"]),
    ] {
        for text in spellings.iter().chain([&canonical]) {
            let size: Size = text.parse().unwrap();
            assert_eq!((size.0, &*size.to_string()), (bytes, canonical), "{text}");
        }
    }
}

#[test]
fn an_ambiguous_or_invalid_size_is_rejected_with_the_cause() {
    for (cause, texts) in [
        (
            "is not a size",
            &["", "-1B", "1KiB2B", "0.5B", "1Kbit", "1é"][..],
        ),
        ("write 10MiB, or 10000000B", &["10MB", "10m", "10 M"]),
        ("decimals or thousands", &["1,024B", "1.000"]),
        ("more than 1024 GiB", &["2048GiB", "1e999"]),
    ] {
        for text in texts {
            let error = text.parse::<Size>().unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(29), ..ProptestConfig::default() })]

    #[test]
    fn decimal_seconds_are_exact_and_have_a_stored_form(millis in 0..31_536_000_000u64) {
        let time: Time = format!("{}.{:03}s", millis / 1000, millis % 1000).parse().unwrap();
        prop_assert_eq!(time.0, Duration::from_millis(millis));
        prop_assert!(has_stored_form(&time.to_string(), &TIME_UNITS));
    }

    /// The stored form is the grammar of Skein 0.1, no more and no less.
    #[test]
    fn the_stored_form_is_what_every_version_reads(text in "([0-9]{1,2}[.]?[ ]?(ms|s|m|h|S|w|)){1,3}") {
        let grammar = regex::Regex::new("^([0-9]+(ms|s|m|h|d))+$").unwrap();
        let is_stored = text.parse::<Time>().is_ok() && has_stored_form(&text, &TIME_UNITS);
        prop_assert_eq!(is_stored, grammar.is_match(&text));
    }
}
