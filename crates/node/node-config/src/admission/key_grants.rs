//! A Service's `keys.prefix` is a grant, so only an author who has that permission may give it.

use model::{SERVICE_PREFIX_ROLE, Version};
use proxy_config::compiled::KeysHome;
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind, ResourceId};
use proxy_syntax::Diagnostic;
use store_mvcc::Image;

use crate::history::{Access, Author};

/// The first version that keeps a Service's role in step with its prefix.
const SINCE: Version = Version { major: 0, minor: 7 };

/// An error for each prefix that the change sets or widens, and that its author may not use.
pub(super) fn check(
    image: &Image,
    author: &Author,
    [before, after]: [&ConfigSet; 2],
) -> Vec<Diagnostic> {
    let access = Access::of_author(image, author);
    let ids = after.changed_since(before);
    let errors = ids.filter(|id| id.kind == Kind::Service).filter_map(|id| {
        let new = declared(after, &id)?;
        // `keys: true` lets it read its own keys too. An administrator may have denied it writes.
        let own = KeysHome {
            is_writable: false,
            ..KeysHome::own(&id.name)
        };
        let mut known = declared(before, &id).into_iter().chain([own]);
        if known.any(|it| it.covers(&new)) || access.may_use(&new) {
            return None;
        }
        let text = format!(
            "giving a Service these keys needs `{}` on the prefix `{}`, which {author} does not \
             have; ask an administrator to make this change",
            if new.is_writable { "readwrite" } else { "read" },
            new.prefix,
        );
        Some(Diagnostic::new(id.to_string(), "keys.prefix", &text))
    });
    errors.collect()
}

/// A role outlasts its prefix until the service's next call, and an older server would honour it.
pub(super) fn check_downgrade(image: &Image, target: Version) -> Vec<Diagnostic> {
    let names = image.auth().roles().map(|(name, _)| name);
    let left = names.filter(|name| target < SINCE && name.starts_with(SERVICE_PREFIX_ROLE));
    let error = |name| {
        let text = format!(
            "version {target} would keep granting the prefix that a Service has had; remove the \
             Service's `keys.prefix`, and then run `skein role delete {name}`"
        );
        Diagnostic::new(format!("role {name}"), "", &text)
    };
    left.map(error).collect()
}

fn declared(config: &ConfigSet, id: &ResourceId) -> Option<KeysHome> {
    match &config.resource(id)?.spec {
        Spec::Service(spec) => spec.keys.declared(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use store_mvcc::{AuthOp, Command, Machine, Proposal};

    use super::*;

    #[test]
    fn only_a_left_over_prefix_role_delays_a_downgrade() {
        let mut machine = Machine::new();
        let mut errors_with = |role: &str| {
            let name = role.to_owned();
            let add = Proposal::new(Command::Auth(AuthOp::AddRole { name }));
            machine.apply(&add).result.unwrap();
            [Version::FLOOR, SINCE].map(|it| check_downgrade(&machine.image(), it).len())
        };
        assert_eq!(errors_with("skein-service/default/shop"), [0, 0]);
        assert_eq!(errors_with("skein-service-prefix/default/shop"), [1, 0]);
    }
}
