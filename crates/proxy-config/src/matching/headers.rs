//! The headers of a request, as routing asks about them.
//!
//! Owns that several of one name are one list. Never says what a value must be.

use std::borrow::Cow;
use std::collections::BTreeMap;

const PROTO: &str = "x-forwarded-proto";

/// The headers of a request. Names are in lower case.
pub trait Headers {
    /// The value of a header. Several are one list, joined by `, ` (RFC 9110, 5.3): whoever saw only one of
    /// them could be shown another than the upstream reads.
    fn value(&self, name: &str) -> Option<Cow<'_, str>>;

    /// Calls `visit` once with each name that has a value.
    fn names(&self, visit: &mut dyn FnMut(&str));
}

/// The scheme by which a client came to the first of the proxies that made this `x-forwarded-proto`.
pub fn first_scheme(header: &str) -> &'static str {
    let first = header.split(',').next().unwrap_or_default();
    match first.trim().eq_ignore_ascii_case("https") {
        true => "https",
        false => "http",
    }
}

/// The headers of a request that is only thought of. Collected from names, in any case, and values.
#[derive(Debug, Clone, Default)]
pub struct HeaderList(BTreeMap<String, String>);

impl HeaderList {
    /// With what every request has, whatever came: the host of its target, and how it came, unless a proxy that
    /// `is_trusted` says that.
    pub(crate) fn with_implicit_headers(
        mut self,
        host: &str,
        scheme: &str,
        is_trusted: bool,
    ) -> Self {
        self.0.insert("host".to_owned(), host.to_owned());
        let forwarded = self.0.remove(PROTO).filter(|_| is_trusted);
        self.0.insert(
            PROTO.to_owned(),
            forwarded.unwrap_or_else(|| scheme.to_owned()),
        );
        self
    }
}

impl<N: AsRef<str>, V: AsRef<str>> FromIterator<(N, V)> for HeaderList {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(headers: I) -> Self {
        let mut lists = BTreeMap::<_, String>::new();
        for (name, value) in headers {
            let value = value.as_ref();
            lists
                .entry(name.as_ref().to_ascii_lowercase())
                .and_modify(|list| list.extend([", ", value]))
                .or_insert_with(|| value.to_owned());
        }
        Self(lists)
    }
}

impl Headers for HeaderList {
    fn value(&self, name: &str) -> Option<Cow<'_, str>> {
        self.0.get(name).map(Cow::from)
    }

    fn names(&self, visit: &mut dyn FnMut(&str)) {
        self.0.keys().for_each(|name| visit(name));
    }
}
