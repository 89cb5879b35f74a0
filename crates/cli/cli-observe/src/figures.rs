//! Formats rates, shares and latencies for tables.

use mesh_report::view::Traffic;

/// A rate, with a decimal place while it is small.
pub(crate) fn rate(per_second: f64) -> String {
    match per_second {
        ..=0.0 => "0".to_owned(),
        ..0.1 => "<0.1".to_owned(),
        ..99.95 => format!("{per_second:.1}"),
        _ => format!("{per_second:.0}"),
    }
}

/// The share of all requests that `per_second` is. A share above zero never shows as zero.
pub(crate) fn share(per_second: f64, traffic: &Traffic) -> String {
    if per_second <= 0.0 {
        return "0%".to_owned();
    }
    let percent = 100.0 * per_second / traffic.requests_per_second;
    format!("{}%", rate(percent.min(100.0)))
}

/// A duration given in milliseconds.
pub(crate) fn latency(ms: f64) -> String {
    match ms {
        ..10.0 => format!("{ms:.1}ms"),
        ..1000.0 => format!("{ms:.0}ms"),
        _ => format!("{:.1}s", ms / 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_figures_do_not_round_to_zero() {
        let traffic = Traffic {
            requests_per_second: 2000.0,
            ..Traffic::default()
        };
        let shares = [0.0, 0.1, 50.0, 1999.999].map(|errors| share(errors, &traffic));
        assert_eq!(shares, ["0%", "<0.1%", "2.5%", "100%"]);
        assert_eq!(share(1.0, &Traffic::default()), "100%");
        assert_eq!([0.3, 42.4, 2500.0].map(latency), ["0.3ms", "42ms", "2.5s"]);
    }
}
