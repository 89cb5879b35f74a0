//! Finds virtual hosts and routes that rely on a log or a collector which Defaults lacks.

use proxy_syntax::Diagnostic;

use crate::kind::resource::Resource;
use crate::kind::{Kind, Spec};
use crate::pipeline::set::ConfigSet;

pub(super) fn missing_outputs(set: &ConfigSet, hosts: &[&Resource]) -> Vec<Diagnostic> {
    let defaults = set.of_kind(Kind::Defaults).find_map(|it| match &it.spec {
        Spec::Defaults(spec) => Some(spec),
        _ => None,
    });
    let logs = defaults.and_then(|it| it.access_log.as_ref());
    let known: Vec<_> = logs.iter().flat_map(|it| it.names()).collect();
    let has_collector = defaults.is_some_and(|it| it.tracing.is_some());
    let mut warnings = Vec::new();
    for host in hosts {
        let Spec::VirtualHost(spec) = &host.spec else {
            continue;
        };
        let own = (None, spec.access_log.as_ref(), spec.tracing);
        let routes = spec.routes.iter().enumerate();
        let routes = routes.map(|(index, it)| (Some(index), it.access_log.as_deref(), it.tracing));
        for (index, selection, sampling) in [own].into_iter().chain(routes) {
            let mut warn = |field: &str, text: &str| {
                let route = index.map(|it| format!("routes[{it}].")).unwrap_or_default();
                warnings.push(host.diagnostic(&(route + field), text));
            };
            let names = selection.iter().flat_map(|it| it.names());
            for name in names.filter(|it| !known.contains(it)) {
                let text = format!(
                    "Defaults has no log named `{name}`, so these lines are not written; add it \
                     there, or correct the name"
                );
                warn("access_log.logs", &text);
            }
            let share = sampling.and_then(|it| it.sample_percent);
            if !has_collector && share.is_some_and(|it| it.millionths() > 0) {
                warn(
                    "tracing",
                    "there is no collector; set `tracing` in Defaults",
                );
            }
        }
    }
    warnings
}
