//! File names: the one that a request asks for, and what an extension means.

use http::{HeaderValue, Method};
use percent_encoding::percent_decode_str;
use proxy_config::compiled::Files;
use proxy_config::filter::compress::Encoding;

use super::error::FileError;

/// The most that a name allocates in advance. A path can be mostly slashes, which its name drops, and
/// the cache limits only the length of the names that it keeps.
const RESERVED_BYTES_MAX: usize = 256;

/// A decoded path below a root. It starts with a slash, and has no `..` or NUL. Only that of a
/// [`Probe`] may be hidden.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FileName(Option<Vec<u8>>);

impl FileName {
    /// That of a path which may name no file, so that only a fallback applies.
    pub(crate) const NONE: Self = Self(None);

    /// `path` is the request's, after any rewrite.
    pub(crate) fn of_request(method: &Method, path: &str) -> Result<Self, FileError> {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return Err(FileError::Method);
        }
        let mut name = Vec::with_capacity(RESERVED_BYTES_MAX.min(path.len() + 1));
        name.push(b'/');
        for segment in path.split('/').filter(|it| !it.is_empty()) {
            let start = name.len();
            name.extend(percent_decode_str(segment));
            let decoded = &name[start..];
            // Routing did not take an escaped slash for a separator.
            if Files::hides(decoded) || decoded.iter().any(|byte| b"/\\\0".contains(byte)) {
                return Ok(Self::NONE);
            }
            name.push(b'/');
        }
        if !path.ends_with('/') && name.len() > 1 {
            name.pop();
        }
        Ok(Self(Some(name)))
    }

    pub(super) fn path(&self) -> Option<&[u8]> {
        self.0.as_deref()
    }
}

/// A lookup that can refuse a request instead of letting it fall back. Its file is never sent.
pub(crate) struct Probe {
    pub(crate) name: FileName,
    is_read: bool,
}

impl Probe {
    /// `None` if the ordinary lookup decides. `forwards` is whether the route has an upstream.
    pub(crate) fn new(files: &Files, forwards: bool, method: &Method, path: &str) -> Option<Self> {
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        let applies = files.is_listed
            && match is_read {
                true => path.contains("%2F") || path.contains("%2f"),
                false => forwards,
            };
        if !applies {
            return None;
        }
        let name = Vec::from_iter(percent_decode_str(path));
        let is_valid = name.starts_with(b"/")
            && !name.contains(&0)
            && !name.split(|it| *it == b'/').any(|it| it == b"..");
        (is_valid && (!is_read || name.ends_with(b"/"))).then_some(Self {
            name: FileName(Some(name)),
            is_read,
        })
    }

    /// Fails if the result of the lookup refuses the request.
    pub(crate) fn check<T>(&self, found: &Result<T, FileError>) -> Result<(), FileError> {
        match found {
            Ok(_) | Err(FileError::Directory) if !self.is_read => Err(FileError::ReadOnly),
            Err(FileError::Directory) => Err(FileError::Directory),
            _ => Ok(()),
        }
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
    let listed = files.content_types.get(extension).map(String::as_str);
    listed
        .or_else(|| built_in_type(extension).filter(|_| files.builtin_types))
        .or(files.default_type.as_deref())
        .unwrap_or(UNKNOWN)
        .try_into()
        .unwrap_or_else(|_| HeaderValue::from_static(UNKNOWN))
}

fn built_in_type(extension: &str) -> Option<&'static str> {
    match extension {
        // For these, `mime_guess` prefers a type that is no longer in use.
        "m3u8" => Some("application/vnd.apple.mpegurl"),
        "rpm" => Some("application/x-redhat-package-manager"),
        "ts" | "m2ts" => Some("video/mp2t"),
        "m4a" => Some("audio/mp4"),
        "otf" => Some("font/otf"),
        "woff" => Some("font/woff"),
        _ => mime_guess::from_ext(extension).first_raw(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn empty_segments_take_no_memory() {
        let path = format!("/a{}b", "/".repeat(60_000));
        let name = FileName::of_request(&Method::GET, &path).unwrap();
        assert_eq!(name.path(), Some(b"/a/b".as_slice()));
        assert!(name.0.unwrap().capacity() <= RESERVED_BYTES_MAX);
    }

    proptest! {
        #[test]
        fn a_name_stays_below_its_root(path in r"/(/|a|\.|%2[eEfF5]|%00|%){0,10}") {
            if let Ok(FileName(Some(name))) = FileName::of_request(&Method::GET, &path) {
                prop_assert!(!name.starts_with(b"//") && !name.contains(&0));
                prop_assert!(name.split(|byte| *byte == b'/').all(|it| !it.starts_with(b".")));
            }
        }
    }
}
