//! PeerAuthentications. Services always require mutual TLS, so these need no resource.

use super::host::ROOT_NAMESPACE;
use crate::field::Field;
use crate::finding::Impact::{Behavior, Security};
use crate::kubernetes::builder::{Builder, Host};
use crate::kubernetes::object::Object;
use crate::kubernetes::read::keyword;

/// Reports where the result is stricter or weaker than the object asks.
pub(super) fn check(object: &Object<'_>, builder: &Builder<'_>) {
    let Some(spec) = object.spec(&[]) else {
        return;
    };
    spec.get("selector").into_iter().for_each(Field::same);
    let ports = spec
        .get("port_level_mtls")
        .map(Field::entries)
        .unwrap_or_default();
    let namespace = &object.id.namespace;
    for level in spec
        .get("mtls")
        .into_iter()
        .chain(ports.into_iter().map(|(_, it)| it))
    {
        match keyword(level, "mode").as_deref() {
            None | Some("UNSET") => {}
            Some("STRICT") => {
                level.differs(
                    Behavior,
                    "STRICT holds only for instances under `skein run --isolate` or `skein \
                     docker`; any other can be reached at its own port, past every policy",
                );
                let mut clustered = builder.clustered_services();
                if let Some(id) =
                    clustered.find(|id| id.namespace == *namespace || namespace == ROOT_NAMESPACE)
                {
                    let name = Host::Service(id.clone()).dns_name();
                    level.differs(
                        Security,
                        &format!(
                            "{name} became a Cluster, which gets no mutual TLS from the mesh; run \
                             it as a Service"
                        ),
                    );
                }
            }
            Some("PERMISSIVE" | "DISABLE") => level.differs(
                Behavior,
                "a Service accepts only mutual TLS; give callers outside the mesh a Listener",
            ),
            Some(_) => level.invalid("unknown mode", "use STRICT, PERMISSIVE, DISABLE or UNSET"),
        }
    }
}
