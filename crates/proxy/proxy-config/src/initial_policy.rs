//! The `KeyPolicy` that a new mesh starts with, so that a change of any key can be undone.
//!
//! It is an ordinary resource, which 0.6 reads too. Only its name and its content identify it.

use std::sync::LazyLock;

use crate::kind::Spec;
use crate::kind::resource::Resource;
use crate::pipeline::parse::parse_documents;

const YAML: &str =
    "{kind: KeyPolicy, name: all-keys, prefix: '', history: {versions: 5, max_age: 7d}}";

/// The policy as the founder writes it.
pub fn resource() -> &'static Resource {
    static POLICY: LazyLock<Resource> = LazyLock::new(|| {
        let parsed = parse_documents("the initial KeyPolicy", YAML);
        parsed.expect("the policy is valid").remove(0)
    });
    &POLICY
}

/// Whether `other` has the policy's name and rules, with any owner, labels or annotations.
pub fn has_same_rules(other: &Resource) -> bool {
    other.spec == resource().spec && other.id() == resource().id()
}

/// Whether `other` is the policy, and no user has changed it or given it an owner.
pub fn is_unedited(other: &Resource) -> bool {
    has_same_rules(other) && other.metadata == resource().metadata
}

/// Whether `other` is a policy for all keys with another name. The two cannot exist together.
pub fn is_replaced_by(other: &Resource) -> bool {
    matches!(&other.spec, Spec::KeyPolicy(spec) if spec.prefix.is_empty())
        && other.id() != resource().id()
}

#[cfg(test)]
mod tests {
    use model::Version;

    use super::*;
    use crate::pipeline::parse::parse_value;
    use crate::pipeline::since::newer_than;

    #[test]
    fn the_stored_policy_is_unedited_and_does_not_prevent_a_downgrade() {
        let (key, stored) = (resource().key(), resource().canonical_json());
        assert!(is_unedited(&parse_value(&key, &stored).unwrap()));
        assert!(newer_than(Version::FLOOR, &key, &stored).is_empty());
    }

    #[test]
    fn every_change_is_an_edit() {
        for (old, new, expected) in [
            ("7d", "168h", [true, true, false]),
            ("name:", "owner: git, name:", [false, true, false]),
            ("7d", "8d", [false, false, false]),
            ("''", "a/", [false, false, false]),
            ("all-keys", "mine", [false, false, true]),
            ("all-keys, prefix: ''", "a, prefix: a/", [false; 3]),
        ] {
            let other = &parse_documents("test", &YAML.replace(old, new)).unwrap()[0];
            let found = [is_unedited, has_same_rules, is_replaced_by].map(|test| test(other));
            assert_eq!(found, expected, "{new}");
        }
    }
}
