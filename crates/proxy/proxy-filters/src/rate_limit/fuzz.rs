//! The fuzz target for the shares that peers gossip.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use super::bucket::Rate;
use super::mesh::MeshLimit;
use crate::shares::ShareExchange;
use crate::shares::report::Report;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// No report, whatever its numbers, overflows a bucket or locks a key out for good.
pub(crate) fn shares(bytes: &[u8]) {
    let (exchange, now) = (Arc::new(ShareExchange::default()), Instant::now());
    exchange.receive(&[String::from_utf8_lossy(bytes).into()], now);
    let Some(mut report) = Report::from_text(&STANDARD_NO_PAD.encode(bytes)) else {
        return;
    };
    let rates = [
        Rate::new(100, Duration::from_secs(1), 100),
        Rate::new(u32::MAX, Duration::from_millis(1), u32::MAX),
        Rate::new(1, YEAR, 1),
    ];
    let start = |(id, rate)| MeshLimit::start(id, rate, &exchange, now);
    let limits: Vec<_> = (0..).zip(rates).map(start).collect();
    // Otherwise hardly any input would name a limit that exists.
    for usage in (report.batches.iter_mut()).flat_map(|batch| &mut batch.limits) {
        usage.limit %= limits.len() as u64;
    }
    exchange.receive(&[report.to_text().into()], now);
    let own = exchange.report(1024, Duration::ZERO, now).report;
    assert!(own.is_none_or(|text| text.len() <= 1024 && Report::from_text(&text).is_some()));
    let mut usages = report.batches.iter().flat_map(|batch| &batch.limits);
    let key = usages.find_map(|usage| Some(usage.keys.first()?.key));
    for limit in &limits {
        let key = key.unwrap_or_default();
        let wait = limit.acquire(key, now).map_or_else(|it| it.wait, |_| 0);
        assert!(Duration::from_nanos(wait) < 70 * YEAR);
        assert!(limit.acquire(key, now + 70 * YEAR).is_ok());
    }
}

#[test]
fn seeded_reports_with_extreme_numbers_and_corrupt_bytes_do_no_harm() {
    use prost::Message as _;
    use rand::{RngExt as _, SeedableRng as _};

    use crate::shares::report::{Batch, LimitUsage, Usage};

    let mut random = rand::rngs::StdRng::seed_from_u64(31);
    for _ in 0..500 {
        let mut number = || [0, 1, 1000, u64::MAX][random.random_range(0..4)];
        let mut batch = |sequence| Batch {
            sequence,
            age_ms: number() as u32,
            limits: vec![LimitUsage {
                limit: number(),
                keys: vec![Usage {
                    key: number(),
                    admitted: number() as u32,
                    rejected: number() as u32,
                    debt_ms: number(),
                }],
            }],
        };
        let batches = vec![batch(1), batch(2), batch(u64::MAX)];
        let mut bytes = Report { origin: 1, batches }.encode_to_vec();
        shares(&bytes);
        let index = random.random_range(0..bytes.len());
        bytes[index] = random.random();
        shares(&bytes);
    }
}
