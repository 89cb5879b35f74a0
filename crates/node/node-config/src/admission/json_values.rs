//! Refuses to declare `values: json` for a prefix while a stored value is not JSON, because every
//! read of its document would fail.

use key_document::{check_json, is_lock};
use model::is_application_key;
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind};
use proxy_syntax::Diagnostic;
use store_mvcc::{Image, KeyPolicy, KeyRange, printable};

use crate::history::{Access, ChangeRequest, Delivery};

/// The keys that one error names. The rest are counted.
const NAMED_MAX: usize = 5;

/// An error for each policy that newly declares such a prefix. It reads all the values of those.
pub(super) fn check(
    image: &Image,
    request: &ChangeRequest,
    [before, after]: [&ConfigSet; 2],
) -> Vec<Diagnostic> {
    // No operator is there to correct the values.
    if matches!(request.delivery, Delivery::Revert | Delivery::Migration) {
        return Vec::new();
    }
    let ids = after.changed_since(before);
    let errors = ids
        .filter(|id| id.kind == Kind::KeyPolicy)
        .filter_map(|id| {
            let prefix = match &after.resource(&id)?.spec {
                Spec::KeyPolicy(spec) if spec.values.is_some() => &spec.prefix,
                _ => return None,
            };
            let text = problem(image, &Access::of_author(image, &request.author), prefix)?;
            Some(Diagnostic::new(id.to_string(), "values", &text))
        });
    errors.collect()
}

fn problem(image: &Image, access: &Access<'_>, prefix: &str) -> Option<String> {
    if KeyPolicy::holds_json(image.key_policies(), prefix.as_bytes()) {
        return None;
    }
    let range = KeyRange::prefix(prefix.to_owned());
    let invalid = image.live(&range).filter(|kv| {
        is_application_key(kv.key())
            && !is_lock(kv.key(), kv.value(), kv.lease)
            && check_json(kv.value()).is_err()
    });
    let (mut names, mut others) = (Vec::new(), 0);
    for kv in invalid {
        if names.len() < NAMED_MAX && access.may_read(kv.key()) {
            names.push(format!("`{}`", printable(kv.key())));
        } else {
            others += 1;
        }
    }
    if others > 0 {
        names.push(format!("{others} other keys"));
    }
    (!names.is_empty()).then(|| {
        format!(
            "the stored values of {} are not JSON; first write them as JSON, with `skein kv apply \
             -f FILE --prefix {} --values json` or `skein put KEY '\"text\"'`, or delete them",
            names.join(", "),
            printable(prefix.as_bytes())
        )
    })
}
