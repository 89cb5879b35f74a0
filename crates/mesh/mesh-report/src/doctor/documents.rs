//! The check for prefixes that programs cannot read as a document. It is listed only with a problem,
//! because it reads no keys itself.

use std::collections::BTreeMap;

use super::check::Check;
use super::facts::{Facts, NodeRole};
use crate::problem::Code;
use crate::view::Outcome;

pub(super) fn check(facts: &Facts) -> Check {
    let mut errors = BTreeMap::<_, (&str, Vec<String>)>::new();
    for (node, symptoms) in facts.symptoms().filter(|it| it.0.role != NodeRole::Agent) {
        for document in &symptoms.unreadable_documents {
            let first = (document.error.as_str(), Vec::new());
            let (_, nodes) = errors.entry(&document.prefix).or_insert(first);
            nodes.push(node.name.clone());
        }
    }
    let mut check = Check::new("documents");
    for (prefix, (error, nodes)) in errors {
        let (cause, remedy) = (error.rsplit_once("; ")).unwrap_or((error, "correct the key"));
        let message = format!("programs cannot read `{prefix}` as a document: {cause}");
        // The subject is a label of a metric, so only the message names keys.
        let found = check.add(
            Code::KeysUnreadable,
            Outcome::Warning,
            None,
            message,
            remedy,
        );
        found.about("keys").nodes = nodes;
    }
    check
}

#[cfg(test)]
mod tests {
    use crate::doctor::examine;
    use crate::doctor::tests::healthy;
    use crate::report::UnreadableDocument;

    #[test]
    fn a_prefix_is_listed_once_for_all_servers() {
        let mut facts = healthy();
        let document = UnreadableDocument {
            prefix: "shop/".to_owned(),
            error: "`shop/logo`: the value is not text; encode it".to_owned(),
        };
        for node in &mut facts.nodes[..2] {
            node.symptoms.get_or_insert_default().unreadable_documents = vec![document.clone()];
        }
        let found = examine(&facts);
        let findings = found.findings.iter().filter(|it| it.check == "documents");
        assert_eq!(findings.count(), 1);
        let [problem] = &found.problems[..] else {
            panic!("{:?}", found.problems);
        };
        assert_eq!(problem.nodes, ["n1", "n2"]);
        assert!(problem.message.contains("`shop/logo`"));
        assert_eq!(problem.remedy, "encode it");
    }
}
