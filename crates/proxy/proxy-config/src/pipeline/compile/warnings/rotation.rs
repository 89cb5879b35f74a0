//! Warns of a password that changes for a server and for its clients at once.

use proxy_syntax::Diagnostic;

use crate::kind::resource::ResourceId;
use crate::kind::settings::SettingsSpec;
use crate::kind::{Kind, Spec};
use crate::pipeline::compile::Validated;

impl Validated {
    /// A warning for each changed Secret that restarts a `tcp` Service and another Service.
    pub fn rotation_warnings_since(&self, older: &Self) -> Vec<Diagnostic> {
        let changed = self.resources().changed_since(older.resources());
        let secrets = changed.filter(|it| it.kind == Kind::Secret);
        let warning = |id: ResourceId| {
            older.resources().resource(&id)?;
            let secret = self.resources().resource(&id)?;
            let users = self.linked.referrers(&id);
            let restarted = users.filter_map(|it| self.changed_service(it, older));
            let restarted = Vec::from_iter(restarted);
            let server = restarted.iter().find(|it| {
                let service = self.resources().resource(it).map(|it| &it.spec);
                matches!(service, Some(Spec::Service(spec)) if spec.is_tcp())
            })?;
            let client = restarted.iter().find(|it| *it != server)?;
            let text = format!(
                "{server} and {client} take this change at different times, so a login with it \
                 fails meanwhile; let the server accept both passwords first"
            );
            Some(secret.diagnostic("values", &text))
        };
        secrets.filter_map(warning).collect()
    }

    /// The Service of the Settings `id`, if they have another version than in `older`.
    fn changed_service(&self, id: &ResourceId, older: &Self) -> Option<ResourceId> {
        let name = self.resources().resource(id)?.settings_service()?;
        let [old, new] = [older, self].map(|it| it.linked.outputs.get::<SettingsSpec>(&id.name));
        let kind = Kind::Service;
        (old?.version() != new?.version()).then_some(ResourceId { kind, name })
    }
}
