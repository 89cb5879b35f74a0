//! The validity period of a certificate (RFC 5280, 4.1.2.5), and dates as text.
//!
//! Never reads the clock.

use time::OffsetDateTime;
use x509_parser::time::ASN1Time;

use crate::x509::certificate::parse;

/// The first and last second of a certificate's validity, since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    pub(crate) not_before: u64,
    pub(crate) not_after: u64,
}

impl Validity {
    /// Reads it from a DER certificate. Returns `None` if that is malformed.
    pub(crate) fn of(certificate: &[u8]) -> Option<Self> {
        let certificate = parse(certificate)?;
        // A time before the epoch counts as the epoch.
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        Some(Self {
            not_before: seconds(certificate.validity().not_before),
            not_after: seconds(certificate.validity().not_after),
        })
    }
}

/// Formats seconds since the Unix epoch as `2027-03-31 12:00 UTC`.
pub fn date(unix_seconds: u64) -> String {
    /// The last second of the year 9999, which is the latest that a certificate can name.
    const LATEST: u64 = 253_402_300_799;
    let time = OffsetDateTime::from_unix_timestamp(unix_seconds.min(LATEST).cast_signed());
    let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = (time.year(), u8::from(time.month()), time.day());
    let (hour, minute) = (time.hour(), time.minute());
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02} UTC")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    /// Year, month and day.
    type Date = (i32, u8, u8);

    fn certificate(from: Date, to: Date) -> Vec<u8> {
        let mut parameters = CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        parameters.not_before = date_time_ymd(from.0, from.1, from.2);
        parameters.not_after = date_time_ymd(to.0, to.1, to.2);
        let key = KeyPair::generate().unwrap();
        parameters.self_signed(&key).unwrap().der().to_vec()
    }

    #[test]
    fn both_time_encodings_are_parsed() {
        // From 2050 on, GeneralizedTime replaces UTCTime.
        let der = certificate((2024, 2, 29), (2050, 3, 1));
        let validity = Validity::of(&der).unwrap();
        assert_eq!(date(validity.not_before), "2024-02-29 00:00 UTC");
        assert_eq!(date(validity.not_after), "2050-03-01 00:00 UTC");
        assert_eq!(validity.not_before, 1_709_164_800);
        let old = Validity::of(&certificate((1975, 1, 1), (1999, 12, 31))).unwrap();
        assert_eq!(date(old.not_before), "1975-01-01 00:00 UTC");
        assert_eq!(date(old.not_after), "1999-12-31 00:00 UTC");
    }

    #[test]
    fn a_truncated_certificate_is_rejected() {
        let der = certificate((2024, 1, 1), (2025, 1, 1));
        for length in 0..der.len() {
            // The outermost length is wrong in each of them.
            assert_eq!(Validity::of(&der[..length]), None, "{length} bytes");
        }
    }

    #[test]
    fn dates_end_with_the_year_9999() {
        assert_eq!(date(784_111_777), "1994-11-06 08:49 UTC");
        assert_eq!(date(u64::MAX), "9999-12-31 23:59 UTC");
    }

    proptest! {
        #[test]
        fn corrupted_certificates_cause_no_panic(at in 0_usize..400, byte: u8, tail in 0_usize..50) {
            let mut der = certificate((2024, 1, 1), (2025, 1, 1));
            let at = at % der.len();
            der[at] = byte;
            der.truncate(der.len() - tail);
            let _ = Validity::of(&der);
        }
    }
}
