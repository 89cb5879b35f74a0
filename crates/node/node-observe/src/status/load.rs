//! Samples the utilization of the proxy workers from the busy time that their runtimes record.

use std::sync::Arc;
use std::time::{Duration, Instant};

use proxy_server::ProxyServer;
use tokio::sync::watch;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The smallest change that is gossiped, as every change reaches every node.
const PUBLISH_STEP_PERCENT: u8 = 5;

/// The utilization of the proxy workers.
#[derive(Debug, Default)]
pub struct Load {
    /// The latest sample.
    pub(crate) percent: u8,
    /// The value to gossip. Subscribers are notified only when this changes.
    pub(crate) published_percent: u8,
}

/// Samples the load; never returns.
pub async fn measure(proxy: Arc<ProxyServer>, output: watch::Sender<Load>) {
    let (mut before, mut sampled_at) = (proxy.busy_time(), Instant::now());
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let (busy, now) = (proxy.busy_time(), Instant::now());
        let sample = percent(&before, &busy, now - sampled_at);
        (before, sampled_at) = (busy, now);
        output.send_if_modified(|load| {
            load.percent = sample;
            let is_significant = should_publish(load.published_percent, sample);
            if is_significant {
                load.published_percent = sample;
            }
            is_significant
        });
    }
}

/// The percentage of the workers' time between two samples that they were busy.
fn percent(before: &[Duration], after: &[Duration], elapsed: Duration) -> u8 {
    let worked = before.iter().zip(after);
    let worked: Duration = worked
        .map(|(before, after)| after.saturating_sub(*before))
        .sum();
    let capacity = elapsed.as_secs_f64() * after.len() as f64;
    if capacity <= 0.0 {
        return 0;
    }
    // Busy time that started before the first sample can push the result above 100.
    (worked.as_secs_f64() / capacity * 100.0)
        .round()
        .clamp(0.0, 100.0) as u8
}

fn should_publish(published: u8, load: u8) -> bool {
    published.abs_diff(load) >= PUBLISH_STEP_PERCENT || (load == 0 && published != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_the_busy_share_of_all_workers() {
        let ms = |all: &[u64]| -> Vec<Duration> {
            all.iter().map(|ms| Duration::from_millis(*ms)).collect()
        };
        for (before, after, elapsed, load) in [
            (&[0, 0][..], &[500, 0][..], 1000, 25),
            (&[100, 900], &[1100, 1900], 1000, 100),
            (&[7, 7], &[7, 7], 1000, 0),
            // Busy time that started before the first sample.
            (&[0], &[3000], 1000, 100),
            (&[0], &[10], 0, 0),
            (&[], &[], 1000, 0),
        ] {
            let elapsed = Duration::from_millis(elapsed);
            assert_eq!(percent(&ms(before), &ms(after), elapsed), load, "{after:?}");
        }
    }

    #[test]
    fn small_changes_are_not_published() {
        assert!(!should_publish(20, 24) && !should_publish(20, 16) && !should_publish(0, 0));
        assert!(should_publish(20, 25) && should_publish(20, 15) && should_publish(3, 0));
    }
}
