//! The check for prefixes that programs cannot read as a document. It is listed only with a problem,
//! because it reads no keys itself.

use std::collections::BTreeMap;

use model::reason::split_document_error;

use super::check::Check;
use super::facts::{Facts, NodeRole};
use crate::problem::Code;
use crate::view::Outcome;

pub(super) fn check(facts: &Facts) -> Check {
    let mut errors = BTreeMap::<_, (_, Vec<String>)>::new();
    for (node, symptoms) in facts.symptoms().filter(|it| it.0.role != NodeRole::Agent) {
        for document in &symptoms.unreadable_documents {
            let first = (document, Vec::new());
            let (_, nodes) = errors.entry(&document.prefix).or_insert(first);
            nodes.push(node.name.clone());
        }
    }
    let mut check = Check::new("documents");
    for (prefix, (document, nodes)) in errors {
        let parts = document.error_parts.clone();
        let error = parts.unwrap_or_else(|| split_document_error(&document.error));
        let (cause, remedy) = (&error.cause, error.remedy_or("correct the key"));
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
    use model::reason::Explanation;

    use crate::doctor::examine;
    use crate::doctor::tests::healthy;
    use crate::report::UnreadableDocument;

    #[test]
    fn a_prefix_is_listed_once_for_all_servers() {
        let mut facts = healthy();
        let document = UnreadableDocument {
            prefix: "shop/".to_owned(),
            error: "`shop/logo`: the value is not text; encode it".to_owned(),
            error_parts: None,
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

    #[test]
    fn a_semicolon_in_a_key_does_not_start_the_remedy() {
        let mut facts = healthy();
        let error = Explanation::new("`shop/a; b`: it is odd", "");
        let symptoms = facts.nodes[0].symptoms.get_or_insert_default();
        symptoms.unreadable_documents = vec![UnreadableDocument {
            prefix: "shop/".to_owned(),
            error: error.to_string(),
            error_parts: Some(error),
        }];
        let problem = &examine(&facts).problems[0];
        assert!(problem.message.ends_with("`shop/a; b`: it is odd"));
        assert_eq!(problem.remedy, "correct the key");
    }
}
