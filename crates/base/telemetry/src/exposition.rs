//! Content negotiation for `/metrics`: OpenMetrics or Prometheus text, optionally compressed.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The format and compression negotiated with a scraper.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Exposition {
    is_open_metrics: bool,
    is_gzip: bool,
}

impl Exposition {
    /// Chooses by the request's headers, which `header` returns by their lower-case name. The
    /// default is the uncompressed Prometheus text format, which every tool reads.
    pub fn negotiate<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Self {
        let accept = header("accept").unwrap_or_default();
        let open_metrics = quality(accept, "application/openmetrics-text");
        let encodings = header("accept-encoding").unwrap_or_default();
        Self {
            is_open_metrics: open_metrics > 0.0 && open_metrics >= quality(accept, "text/plain"),
            is_gzip: quality(encodings, "gzip") > 0.0,
        }
    }

    /// The response headers, by lower-case name.
    pub fn headers(self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let content_type = match self.is_open_metrics {
            true => OPEN_METRICS,
            false => PROMETHEUS,
        };
        let always = [
            ("content-type", content_type),
            ("vary", "accept, accept-encoding"),
        ];
        let encoding = self.is_gzip.then_some(("content-encoding", "gzip"));
        always.into_iter().chain(encoding)
    }

    /// Converts OpenMetrics text to the response body. This can be slow for a large config.
    pub fn body(self, open_metrics: String) -> Vec<u8> {
        let text = match self.is_open_metrics {
            true => open_metrics,
            false => to_prometheus(&open_metrics),
        };
        if !self.is_gzip {
            return text.into_bytes();
        }
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        let written = gzip.write_all(text.as_bytes()).and_then(|()| gzip.finish());
        written.expect("writing to memory does not fail")
    }
}

/// The highest weight that a header gives to `wanted` (RFC 9110, 12.4.2); 0 if it is not listed.
fn quality(header: &str, wanted: &str) -> f32 {
    let weights = header.split(',').filter_map(|entry| {
        let mut parts = entry.split(';').map(str::trim);
        parts.next().filter(|it| it.eq_ignore_ascii_case(wanted))?;
        let weight = parts.find_map(|part| part.strip_prefix("q="));
        weight.map_or(Some(1.0), |weight| weight.parse().ok())
    });
    weights.fold(0.0, f32::max)
}

/// Converts OpenMetrics to Prometheus text. Samples are the same in both formats. Prometheus text
/// includes the suffix in a family's name, has fewer types, and treats `# UNIT` and `# EOF` as
/// comments.
fn to_prometheus(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len() + open_metrics.len() / 16);
    let mut help = None;
    for line in open_metrics.lines() {
        let rest = |prefix| line.strip_prefix(prefix)?.split_once(' ');
        if let Some((_, sentence)) = rest("# HELP ") {
            help = Some(sentence);
        } else if let Some((name, kind)) = rest("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                // etcd has such gauges, which `promtool check metrics` accepts only without a type.
                "gauge" if name.ends_with("_total") => ("", "untyped"),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            if let Some(help) = help.take() {
                text.extend(["# HELP ", name, suffix, " ", help, "\n"]);
            }
            text.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else {
            text.extend([line, "\n"]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    const PAGE: &str = "# HELP calls Calls.\n# TYPE calls counter\ncalls_total{a=\"b c\"} 1\n\
                        # HELP up Up.\n# TYPE up gauge\nup 1\n# EOF\n";

    fn negotiate(accept: &str, encoding: &str) -> Exposition {
        Exposition::negotiate(|name| Some(if name == "accept" { accept } else { encoding }))
    }

    #[test]
    fn the_format_follows_the_accept_header() {
        let prometheus = "application/openmetrics-text;version=1.0.0,\
                          application/openmetrics-text;version=0.0.1;q=0.75,\
                          text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        assert_eq!(negotiate(prometheus, "").body(PAGE.into()), PAGE.as_bytes());
        for accept in [
            "",
            "*/*",
            "text/plain, application/openmetrics-text; q=0.5",
            "application/openmetrics-text;q=0",
            "application/openmetrics-text;q=NaN",
        ] {
            assert_eq!(negotiate(accept, ""), Exposition::default(), "{accept}");
        }
    }

    #[test]
    fn counters_are_declared_under_the_name_of_their_samples() {
        let expected = PAGE.replace(" calls ", " calls_total ");
        assert_eq!(to_prometheus(PAGE), expected);
        let gauge = to_prometheus("# TYPE keys_total gauge\n");
        assert_eq!(gauge, "# TYPE keys_total untyped\n");
    }

    #[test]
    fn gzip_is_used_when_accepted() {
        assert!(!negotiate("", "br, gzip;q=0").is_gzip);
        let exposition = negotiate("application/openmetrics-text", "deflate, GZIP");
        assert!(exposition.headers().any(|(_, value)| value == "gzip"));
        let (body, mut text) = (exposition.body(PAGE.into()), String::new());
        let mut decoder = flate2::read::GzDecoder::new(&body[..]);
        decoder.read_to_string(&mut text).unwrap();
        assert_eq!(text, PAGE);
    }
}
