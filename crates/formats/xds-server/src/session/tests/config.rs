//! Small configs for the tests, written as text.

use bytes::Bytes;
use xds_resources::ResourceType::{Cluster, Endpoints, Listener, Route, Secret};
use xds_resources::{Reference, Resource, ResourceType, Resources};

/// Parses resources such as `L:web>R:main R:main=2>C:a,C:b C:a`: a type, a name, optional content
/// after `=`, and references after `>`. A cluster gets endpoints unless they are listed after it.
pub(super) fn resources(text: &str) -> Resources {
    let mut all = Resources::default();
    for word in text.split_whitespace() {
        let (head, targets) = word.split_once('>').unwrap_or((word, ""));
        let own = reference(head.split('=').next().unwrap());
        let targets = targets.split(',').filter(|it| !it.is_empty());
        let mut references: Vec<_> = targets.map(reference).collect();
        if own.kind == Cluster {
            let (name, bytes) = (own.name.clone(), format!("E:{}", own.name));
            references.push(reference(&bytes));
            all.insert(Resource::new(Endpoints, name, bytes.into(), []));
        }
        let bytes = Bytes::from(word.to_owned());
        all.insert(Resource::new(own.kind, own.name, bytes, references));
    }
    all
}

fn reference(text: &str) -> Reference {
    let (letter, name) = text.split_once(':').unwrap();
    let kind = ResourceType::ALL
        .into_iter()
        .find(|it| symbol(*it) == letter);
    Reference {
        kind: kind.unwrap(),
        name: name.into(),
    }
}

pub(super) fn symbol(kind: ResourceType) -> &'static str {
    match kind {
        Cluster => "C",
        Endpoints => "E",
        Secret => "S",
        Listener => "L",
        Route => "R",
    }
}

/// Whether a client rejects this resource.
pub(super) fn is_invalid(resource: &Resource) -> bool {
    resource.bytes.contains(&b'!')
}
