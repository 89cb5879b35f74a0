//! Request headers as route matching reads them. Repeated headers form one list.

use std::borrow::Cow;
use std::collections::BTreeMap;

const PROTO: &str = "x-forwarded-proto";

/// The headers of a request. Names are in lower case.
pub trait Headers {
    /// The value of a header. Repeated headers are joined by `, ` (RFC 9110, 5.3); otherwise a
    /// route could match one value while the upstream reads another.
    fn value(&self, name: &str) -> Option<Cow<'_, str>>;

    /// Calls `visit` once with each name that has a value.
    fn names(&self, visit: &mut dyn FnMut(&str));

    /// Each value of a header as it was received, before the proxy added or removed any.
    fn received(&self, name: &str) -> Vec<Cow<'_, str>> {
        Vec::from_iter(self.value(name))
    }

    /// The request target as it was received, if that is known.
    fn target(&self) -> Option<&str> {
        None
    }
}

/// The scheme that the client used at the first proxy, according to this `x-forwarded-proto` value.
pub fn first_scheme(header: &str) -> &'static str {
    let first = header.split(',').next().unwrap_or_default();
    match first.trim().eq_ignore_ascii_case("https") {
        true => "https",
        false => "http",
    }
}

/// The headers of a simulated request, for `explain` and `expect`. Names may be collected in any
/// case.
#[derive(Debug, Clone, Default)]
pub struct TextHeaders {
    lists: BTreeMap<String, String>,
    received: Vec<(String, String)>,
    target: Option<String>,
}

impl TextHeaders {
    /// Sets the request target: the path and query as they were sent.
    pub fn with_target(mut self, target: &str) -> Self {
        self.target = Some(target.to_owned());
        self
    }

    /// These headers, as the result of editing `original`.
    pub fn edited_from(self, original: Self) -> Self {
        Self {
            lists: self.lists,
            ..original
        }
    }

    /// Adds the headers that every request has: `host`, and `x-forwarded-proto` unless a trusted
    /// proxy has set it.
    pub fn with_implicit_headers(mut self, host: &str, scheme: &str, is_trusted: bool) -> Self {
        self.lists.insert("host".to_owned(), host.to_owned());
        let forwarded = self.lists.remove(PROTO).filter(|_| is_trusted);
        self.lists.insert(
            PROTO.to_owned(),
            forwarded.unwrap_or_else(|| scheme.to_owned()),
        );
        self
    }
}

impl<N: AsRef<str>, V: AsRef<str>> FromIterator<(N, V)> for TextHeaders {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(headers: I) -> Self {
        let mut lists = BTreeMap::<_, String>::new();
        let mut received = Vec::new();
        for (name, value) in headers {
            let value = value.as_ref();
            received.push((name.as_ref().to_owned(), value.to_owned()));
            lists
                .entry(name.as_ref().to_ascii_lowercase())
                .and_modify(|list| list.extend([", ", value]))
                .or_insert_with(|| value.to_owned());
        }
        Self {
            lists,
            received,
            target: None,
        }
    }
}

impl Headers for TextHeaders {
    fn value(&self, name: &str) -> Option<Cow<'_, str>> {
        self.lists.get(name).map(Cow::from)
    }

    fn names(&self, visit: &mut dyn FnMut(&str)) {
        self.lists.keys().for_each(|name| visit(name));
    }

    fn received(&self, name: &str) -> Vec<Cow<'_, str>> {
        let named = self
            .received
            .iter()
            .filter(|it| it.0.eq_ignore_ascii_case(name));
        named.map(|it| Cow::from(&it.1)).collect()
    }

    fn target(&self) -> Option<&str> {
        self.target.as_deref()
    }
}
