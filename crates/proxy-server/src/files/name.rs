//! File names: the one that a request asks for, and what an extension means.

use http::{HeaderValue, Method};
use percent_encoding::percent_decode_str;
use proxy_config::compiled::Files;
use proxy_config::filter::compress::Encoding;

use super::error::FileError;

/// A decoded path below a root. It is relative, and has no `..`, hidden name or NUL.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FileName(Vec<u8>);

impl FileName {
    pub(super) const ROOT: Self = Self(Vec::new());

    /// `path` is the request's, after any rewrite.
    pub(crate) fn of_request(method: &Method, path: &str) -> Result<Self, FileError> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return Err(FileError::Method);
        }
        let mut name = Vec::with_capacity(path.len());
        for segment in path.split('/').filter(|it| !it.is_empty()) {
            let start = name.len();
            name.extend(percent_decode_str(segment));
            let decoded = &name[start..];
            // Routing did not take an escaped slash for a separator.
            if Files::hides(decoded) || decoded.iter().any(|byte| b"/\\\0".contains(byte)) {
                return Err(FileError::NotFound);
            }
            name.push(b'/');
        }
        if !path.ends_with('/') {
            name.pop();
        }
        Ok(Self(name))
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn is_directory(&self) -> bool {
        matches!(self.0.last(), None | Some(b'/'))
    }
}

/// What the name of a precompressed variant ends in.
pub(crate) fn variant_suffix(encoding: Encoding) -> &'static str {
    match encoding {
        Encoding::Zstd => ".zst",
        Encoding::Brotli => ".br",
        Encoding::Gzip => ".gz",
    }
}

pub(super) fn content_type(files: &Files, name: &[u8]) -> HeaderValue {
    const UNKNOWN: &str = "application/octet-stream";
    let name = String::from_utf8_lossy(name).to_ascii_lowercase();
    let extension = name.rsplit_once('.').unwrap_or_default().1;
    let built_in = || match mime_guess::from_ext(extension)
        .first_raw()
        .unwrap_or(UNKNOWN)
    {
        // XML declares its own encoding.
        text if text.starts_with("text/") && text != "text/xml" => format!("{text}; charset=utf-8"),
        other => other.to_owned(),
    };
    let value = files
        .content_types
        .get(extension)
        .cloned()
        .unwrap_or_else(built_in);
    value
        .try_into()
        .unwrap_or_else(|_| HeaderValue::from_static(UNKNOWN))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_name_stays_below_its_root(path in r"/(/|a|\.|%2[eEfF5]|%00|%){0,10}") {
            if let Ok(FileName(name)) = FileName::of_request(&Method::GET, &path) {
                prop_assert!(!name.starts_with(b"/") && !name.contains(&0));
                prop_assert!(name.split(|byte| *byte == b'/').all(|it| !it.starts_with(b".")));
            }
        }
    }
}
