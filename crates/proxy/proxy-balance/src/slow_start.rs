//! Slow start: a new or recovered endpoint's weight ramps up gradually, by Envoy's formula.

use std::time::Duration;

use proxy_config::compiled::SlowStart;

/// The factor that stands for 100 percent.
pub(crate) const FULL_WEIGHT: u32 = 1 << 16;

/// The weight factor for an endpoint of this age, relative to [`FULL_WEIGHT`]: (age / window)^(1 /
/// aggression), but at least `min_weight_percent`.
pub(crate) fn factor(slow_start: &SlowStart, age: Duration) -> u32 {
    if age >= slow_start.window {
        return FULL_WEIGHT;
    }
    let time = age.as_secs_f64() / slow_start.window.as_secs_f64();
    let grown = time.powf(1.0 / f64::from(slow_start.aggression.max(1)));
    let minimum = f64::from(slow_start.min_weight_percent) / 100.0;
    let share = grown.max(minimum) * f64::from(FULL_WEIGHT);
    (share as u32).clamp(1, FULL_WEIGHT)
}

/// The percentage of its weight that an endpoint of this age gets.
pub fn slow_start_share(slow_start: &SlowStart, age: Duration) -> u8 {
    let percent = f64::from(factor(slow_start, age)) * 100.0 / f64::from(FULL_WEIGHT);
    // At most 100.
    percent.round() as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_weight_ramps_from_the_minimum_to_full() {
        let linear = SlowStart {
            window: Duration::from_secs(100),
            aggression: 1,
            min_weight_percent: 10,
        };
        let percent = |slow_start: &SlowStart, age: u64| {
            let factor = factor(slow_start, Duration::from_secs(age));
            (f64::from(factor) * 100.0 / f64::from(FULL_WEIGHT)).round()
        };
        for (age, expected) in [(0, 10.0), (5, 10.0), (10, 10.0), (50, 50.0), (99, 99.0)] {
            assert_eq!(percent(&linear, age), expected, "{age}");
        }
        assert_eq!(
            (percent(&linear, 100), percent(&linear, 101)),
            (100.0, 100.0)
        );
        let steep = SlowStart {
            aggression: 2,
            ..linear
        };
        assert_eq!((percent(&steep, 0), percent(&steep, 25)), (10.0, 50.0));
    }
}
