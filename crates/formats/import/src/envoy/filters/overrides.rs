//! The filter settings of route configurations, virtual hosts and routes.

use crate::envoy::extension::Extension;
use crate::envoy::read::Read;
use crate::envoy::settings::is_on;
use crate::field::Field;
use crate::finding::Impact;

/// One level's `typed_per_filter_config`.
#[derive(Default)]
pub(crate) struct Overrides<'a> {
    entries: Vec<Override<'a>>,
    /// The deprecated field `cors`.
    cors: Option<Field<'a>>,
}

struct Override<'a> {
    filter: &'a str,
    config: Option<Field<'a>>,
    is_disabled: bool,
}

/// The overrides of one filter on one route, the most specific first.
pub(super) struct Applied<'a> {
    pub(super) configs: Vec<Field<'a>>,
    pub(super) old_cors: Vec<Field<'a>>,
    /// `None` if no level mentions the filter.
    pub(super) is_disabled: Option<bool>,
}

impl<'a> Overrides<'a> {
    pub(super) fn read(level: Field<'a>, filters: &[&str], has_cors: bool) -> Self {
        const UNUSED: &str = "`http_filters` has no such filter, so this has no effect in Envoy \
                              either; remove it";
        let maps = ["typed_per_filter_config", "per_filter_config"].into_iter();
        let mut entries = Vec::new();
        for (filter, any) in maps.filter_map(|it| level.get(it)).flat_map(Field::entries) {
            match filters.contains(&filter) {
                true => entries.push(Override::read(filter, any)),
                false => any.dropped(Impact::Behavior, UNUSED),
            }
        }
        let cors = level.get("cors").or_else(|| level.at("route.cors"));
        if let Some(policy) = cors.filter(|_| !has_cors) {
            policy.dropped(Impact::Behavior, UNUSED);
        }
        Self {
            entries,
            cors: cors.filter(|_| has_cors),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.cors.is_none()
    }
}

impl<'a> Override<'a> {
    fn read(filter: &'a str, any: Field<'a>) -> Self {
        let extension = Extension::of_any(any);
        let (mut config, mut is_disabled) = (extension.config, false);
        if let Some(wrapper) =
            config.filter(|_| extension.type_name.ends_with("route.v3.FilterConfig"))
        {
            wrapper.same_all(&["is_optional"]);
            is_disabled = is_on(wrapper, "disabled");
            let inner = wrapper.get("config").filter(|it| it.has("@type"));
            config = inner.and_then(|it| Extension::of_any(it).config);
        }
        Self {
            filter,
            config,
            is_disabled,
        }
    }
}

impl<'a> Applied<'a> {
    pub(super) fn of(levels: &[&Overrides<'a>], filter: &str) -> Self {
        let entries = levels.iter().flat_map(|level| &level.entries);
        let entries: Vec<_> = entries.filter(|entry| entry.filter == filter).collect();
        Self {
            configs: entries.iter().filter_map(|entry| entry.config).collect(),
            old_cors: levels.iter().filter_map(|level| level.cors).collect(),
            is_disabled: entries.first().map(|entry| entry.is_disabled),
        }
    }

    pub(super) fn first(&self) -> Option<Field<'a>> {
        self.configs.first().copied()
    }
}
