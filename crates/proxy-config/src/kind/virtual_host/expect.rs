//! Runs the tests that a virtual host carries.
//!
//! Owns the verdict. Never sends anything, and never looks at another virtual host: whether a test
//! holds depends on this one alone.

use std::borrow::Cow;
use std::sync::Arc;

use crate::compiled::{Action, RequestUrl, Split};
use crate::kind::virtual_host::router::{HeaderList, RequestView, VirtualHost};
use crate::resource::{Expectation, VirtualHostSpec};
use crate::value::host::{Authority, Domain};
use crate::value::path::{EscapedSlashes, RequestPath, normalize_path};

/// What a request is answered that no route takes.
const NO_ROUTE: u16 = 404;

/// The path and text of each test that does not hold.
pub(crate) fn run(
    spec: &VirtualHostSpec,
    namespace: &Arc<str>,
    host: &VirtualHost,
) -> Vec<(String, String)> {
    let check = |(index, expectation): (usize, &Expectation)| {
        let text = check(expectation, namespace, host)?;
        Some((format!("expect[{index}]"), text))
    };
    spec.expect.iter().enumerate().filter_map(check).collect()
}

fn check(expectation: &Expectation, namespace: &Arc<str>, host: &VirtualHost) -> Option<String> {
    let written = &*expectation.get;
    let (path, query) = written.split_once('?').unwrap_or((written, ""));
    // `%2F` may be tested: what a node does with it, its Defaults say.
    let path = RequestPath::new(path, EscapedSlashes::Keep).ok()?;
    let method = expectation
        .method
        .as_ref()
        .map_or("GET", |method| method.as_str());
    let headers = expectation.headers.iter();
    let headers: HeaderList = headers
        .map(|(name, value)| (name.as_str(), value))
        .collect();
    let any_host = any_host(host.domains());
    let requested = RequestUrl {
        scheme: "http",
        host: expectation.host.as_deref().unwrap_or(&any_host),
        path: &path,
        query,
    };
    let headers = headers.with_implicit_headers(requested.host, requested.scheme, true);
    let request = RequestView {
        host: requested.host,
        path: &path.normalized,
        query,
        method,
        headers: &headers,
    };
    let chosen = host.route(&request);
    let found = match chosen {
        None => "no route takes it".to_owned(),
        Some(route) => format!(
            "routes[{}] takes it, {}",
            route.index,
            route.action.describe(&requested)
        ),
    };
    let (matches, wanted) = match (&expectation.to, &expectation.redirect) {
        (None, None) => {
            let status = expectation.status.unwrap_or(NO_ROUTE);
            let found = chosen.map_or(Some(NO_ROUTE), |route| route.action.status());
            (found == Some(status), format!("status {status}"))
        }
        (None, Some(url)) => {
            let matches = chosen.is_some_and(|route| match &route.action {
                Action::Redirect(redirect) => redirect
                    .location(&requested)
                    .is_ok_and(|location| is_same_url(&location, url)),
                Action::Forward(_) | Action::Respond(_) => false,
            });
            (matches, url.clone())
        }
        (Some(reference), _) => {
            let name = reference.resolve(namespace);
            let matches = chosen.is_some_and(|route| {
                let is_wanted = |to: &Split| {
                    let mut targets = to.targets.iter();
                    targets.any(|target| target.cluster.name == name)
                };
                route.action.split().is_some_and(is_wanted)
            });
            (matches, reference.to_string())
        }
    };
    let text = format!(
        "{method} {written} should go to {wanted}, but {found}; correct the routes or the expectation"
    );
    (!matches).then_some(text)
}

/// Whether two URLs differ at most in the spelling of their paths. Stored expectations may name the
/// normalised path where a redirect keeps the client's spelling.
fn is_same_url(a: &str, b: &str) -> bool {
    fn parts(url: &str) -> Option<(&str, Cow<'_, str>, &str)> {
        let authority = url.find("://")? + "://".len();
        let (origin, rest) = url.split_at(authority + url[authority..].find('/')?);
        let (path, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        Some((
            origin,
            normalize_path(path, EscapedSlashes::Keep).ok()?,
            query,
        ))
    }
    a == b || parts(a).is_some_and(|one| Some(one) == parts(b))
}

/// A host of the virtual host; routes do not look at it.
fn any_host(domains: &[Authority]) -> String {
    let exact = |authority: &&Authority| matches!(authority.domain, Domain::Exact(_));
    match domains.iter().find(exact) {
        Some(exact) => exact.to_string(),
        None => "localhost".to_owned(),
    }
}
