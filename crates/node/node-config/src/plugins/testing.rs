//! A store with modules and Plugins, for the tests of this module.

use model::Version;
use proxy_config::{ModuleId, Name, Resource, parse_documents};
use store_mvcc::{Command, Image, Machine, Proposal, PutOp, SetVersionOp};

use crate::plugins::chunks::digest_of;

pub(super) struct TestStore(Machine);

impl TestStore {
    /// An empty store at the current cluster version.
    pub(super) fn new() -> Self {
        let mut store = Self(Machine::new());
        store.commit(Command::SetClusterVersion(SetVersionOp {
            version: Version::CURRENT,
            downgrade: false,
        }));
        store
    }

    pub(super) fn image(&self) -> Image {
        self.0.image()
    }

    /// Applies a command without admission.
    pub(super) fn commit(&mut self, command: Command) {
        let outcome = self.0.apply(&Proposal {
            config_guard: Some(self.image().config_revision()),
            ..Proposal::internal(command)
        });
        outcome.result.expect("applied");
    }

    /// Writes a module in two chunks.
    pub(super) fn upload(&mut self, module: &[u8]) {
        for (index, chunk) in module.chunks(module.len().div_ceil(2)).enumerate() {
            let key = id_of(module).chunk_key(index);
            self.commit(Command::Put(PutOp::new(key, chunk.to_vec())));
        }
    }
}

pub(super) fn id_of(module: &[u8]) -> ModuleId {
    ModuleId {
        namespace: Name::default(),
        digest: digest_of(module),
    }
}

pub(super) fn resource(yaml: &str) -> Resource {
    let mut resources = parse_documents("test.yaml", yaml).expect("valid");
    resources.remove(0)
}

pub(super) fn plugin(name: &str, module: &[u8]) -> Resource {
    let (digest, size) = (digest_of(module), module.len());
    resource(&format!(
        "{{ kind: Plugin, name: {name}, sha256: '{digest}', size: {size}B }}"
    ))
}
