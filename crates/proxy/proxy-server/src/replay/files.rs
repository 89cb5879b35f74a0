//! Tells a path that loses its content from one that is retired on purpose.

use std::sync::Arc;

use mesh_report::report::Outcome;
use proxy_config::compiled::{Action, Files, Via};
use proxy_config::filter::FilterKind;
use proxy_filters::predict::Step;

use super::trace::{End, Trace};
use crate::files::error::FileError;
use crate::files::name::FileName;
use crate::sample::redacted::Field;

/// Whether a fallback page would be the wrong response to what `old` serves.
pub(super) fn has_own_content(old: &Trace<'_>) -> bool {
    let has_fallback = || {
        let host = old
            .listener?
            .router()?
            .virtual_host(&old.shape.request()?.host)?;
        let mut actions = host.routes().map(|(_, route)| &route.action);
        Some(actions.any(|it| matches!(it, Action::Files(it) if it.files.fallback().is_some())))
    };
    match &old.end {
        End::File {
            via: None | Some(Via::Fallback),
            ..
        } => false,
        End::File { .. } => old.upstream_path != "/",
        // Otherwise the whole application may be moving to files, with its deep links.
        End::Forward(_) => has_fallback() == Some(true),
        _ => false,
    }
}

/// Whether a rule refuses a path that only gets the fallback, and that is unlike a deep link.
pub(super) fn is_refused_on_purpose(old: &Trace<'_>, new: &Trace<'_>) -> bool {
    let (End::Fail(failure), Some(request)) = (&new.end, old.shape.request()) else {
        return false;
    };
    let is_browser = ["cookie", "referer", "sec-fetch-mode"]
        .into_iter()
        .any(|name| request.redacted.has(Field::Header(name)) != Some(false));
    let is_file = request.path.contains('.');
    let responds = new
        .route
        .is_some_and(|it| matches!(it.action, Action::Respond(_)));
    let is_denied = new.filters.steps.iter().any(|(filter, step)| {
        matches!(
            (&filter.kind, step),
            (FilterKind::Authorize(_), Step::Deny { .. })
        )
    });
    old.end.is_fallback()
        && failure.outcome == Outcome::ClientError
        && match responds {
            true => is_file || (new.names_path && !is_browser),
            false => is_file && is_denied,
        }
}

/// Whether a script or style sheet is gone, and the new start page loads it under another hash.
pub(super) fn is_renamed(old: &Trace<'_>, new: &Trace<'_>) -> Option<bool> {
    let (End::File { files: before, .. }, Action::Files(after)) = (&old.end, &new.route?.action)
    else {
        return None;
    };
    let (directory, name) = new.upstream_path.rsplit_once('/')?;
    let (method, stem) = (&old.shape.request()?.method, without_hash(name)?);
    let exists = |files: &Arc<Files>, name: &str| {
        let name = FileName::of_request(method, &format!("{directory}/{name}")).ok()?;
        match new.node.file(files, name) {
            Ok(file) => Some(files.candidates[file.candidate].via == Via::Path),
            Err(error) => (error == FileError::NotFound).then_some(false),
        }
    };
    if exists(&after.files, name)? {
        return Some(false);
    }
    let page = new.node.start_page(&after.files)?;
    let words = page.split(|it: char| !it.is_ascii_alphanumeric() && !"._-".contains(it));
    let mut has_successor = false;
    for other in words.filter(|it| without_hash(it).is_some_and(|it| it == stem)) {
        if !exists(&after.files, other)? {
            return Some(false);
        }
        has_successor |= !exists(before, other)?;
    }
    Some(has_successor)
}

/// `app.js` for `app.3f9c.js` or `app-BxK2.js`. `None` unless it is such a bundle.
fn without_hash(name: &str) -> Option<String> {
    let (stem, extension) = name
        .rsplit_once('.')
        .filter(|it| matches!(it.1, "js" | "mjs" | "css"))?;
    let is_hash = |part: &str| {
        part.contains(|it: char| it.is_ascii_digit() || it.is_ascii_uppercase())
            || (part.len() >= 4 && part.bytes().all(|it| it.is_ascii_hexdigit()))
    };
    let parts = Vec::from_iter(stem.split(['.', '-']));
    let last = parts.iter().skip(1).position(|it| is_hash(it))?;
    Some(format!("{}.{extension}", parts[..=last].join(".")))
}
