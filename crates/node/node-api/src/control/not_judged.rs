//! Lists the changed fields that the replay has not exercised, so that an impact is "no difference"
//! only if that is known.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use mesh_report::impact::{NotJudgedField, Replays};
use mesh_report::report::FlowKey;
use proxy_config::analysis::IndexedSet;
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind, ResourceId};
use proxy_inspect::fields::{ChangedField, Class, Edit};
use proxy_inspect::scope::TrafficPart;
use rollout::Series;

/// The fields that an impact lists. One further entry counts the rest.
const FIELDS_MAX: usize = 200;

/// The fields that a change touches, the hardest to exercise first.
pub(super) struct ChangedFields<'a> {
    before: &'a ConfigSet,
    after: IndexedSet,
    fields: Vec<ChangedField>,
}

/// The traffic that the nodes have replayed. Routes are named as in a [`FlowKey`].
#[derive(Default)]
struct Coverage {
    /// All of it, under the old config.
    sampled: BTreeSet<Series>,
    /// That in the impact's rows, under the old config.
    sources: BTreeSet<Series>,
    /// The same under the new config.
    targets: BTreeSet<Series>,
}

impl<'a> ChangedFields<'a> {
    pub(super) fn new(before: &'a ConfigSet, after: IndexedSet) -> Self {
        let mut fields = proxy_inspect::fields::changed(before, after.clone());
        fields.sort_by_key(|it| Reverse(it.class));
        Self {
            before,
            after,
            fields,
        }
    }

    /// The list for a caller that may read some namespaces. It is not a subset of the whole list,
    /// which shows whether a proposed route matches the traffic of the others.
    pub(super) fn not_judged(
        &self,
        replays: &Replays,
        may_read: impl Fn(&str) -> bool,
    ) -> Vec<NotJudgedField> {
        let coverage = Coverage::of(replays, &may_read);
        let (mut list, mut listed) = (Vec::new(), BTreeSet::new());
        for field in &self.fields {
            let namespace = &*field.resource.name.namespace;
            if may_read(namespace)
                && let Some(reason) = self.reason(field, &coverage)
                && listed.insert((&field.resource, &field.path, field.edit))
                && list.len() < FIELDS_MAX
            {
                list.push(NotJudgedField {
                    resource: field.resource.to_string(),
                    namespace: namespace.to_owned(),
                    path: field.path.clone(),
                    reason,
                });
            }
        }
        if listed.len() > FIELDS_MAX {
            list.push(NotJudgedField {
                reason: format!("{} more fields", listed.len() - FIELDS_MAX),
                ..NotJudgedField::default()
            });
        }
        list
    }

    /// `None` if the impact's rows show what the field does.
    fn reason(&self, field: &ChangedField, coverage: &Coverage) -> Option<String> {
        let reason = match field.class {
            Class::NoEffect => return None,
            Class::Replayed => self.replay_gap(field, coverage)?.to_owned(),
            Class::Checked(check) => format!("only a roll-out checks the {check}"),
            Class::Traffic(traffic) => format!("only {traffic} can show the effect"),
        };
        Some(match field.edit {
            Edit::Changed => reason,
            Edit::Added => format!("added; {reason}"),
            Edit::Removed => format!("removed; {reason}"),
            Edit::Reordered => format!("reordered; {reason}"),
        })
    }

    fn replay_gap(&self, field: &ChangedField, coverage: &Coverage) -> Option<&'static str> {
        let reaches = |traffic: &BTreeSet<Series>, in_old: bool| {
            let mut all = field.parts.iter().filter_map(|it| self.series(it, in_old));
            all.any(|it| traffic.contains(&it))
        };
        if reaches(&coverage.sources, true) || reaches(&coverage.targets, false) {
            return None;
        }
        match reaches(&coverage.sampled, true) {
            true if field.is_destination() => None,
            true => Some("the sampled traffic still succeeds, but other effects are not replayed"),
            false if field.edit == Edit::Added => Some("no sampled traffic shows its effect"),
            false => Some("no sampled traffic reached it"),
        }
    }

    /// The name of a part under one config; `None` for a route of the other.
    fn series(&self, part: &TrafficPart, in_old: bool) -> Option<Series> {
        Some(match part {
            TrafficPart::All => Series::All,
            TrafficPart::Listener(name) | TrafficPart::Handshakes(name) => {
                Series::Listener(name.to_string())
            }
            TrafficPart::Host(name) => Series::Host(name.to_string()),
            TrafficPart::Route { is_old, .. } if *is_old != in_old => return None,
            TrafficPart::Route { host, index, .. } => {
                let config = if in_old { self.before } else { &*self.after };
                let (kind, name) = (Kind::VirtualHost, host.clone());
                let Spec::VirtualHost(spec) = &config.resource(&ResourceId { kind, name })?.spec
                else {
                    return None;
                };
                let name = spec.routes.get(*index)?.name.as_ref();
                Series::Route {
                    host: host.to_string(),
                    route: name.map_or_else(|| index.to_string(), |it| it.as_str().to_owned()),
                }
            }
            TrafficPart::Cluster(name) => {
                Series::Cluster(format!("{}/{}", name.namespace, name.name))
            }
            TrafficPart::Service(name) => Series::Service(name.to_string()),
        })
    }
}

impl Coverage {
    fn of(replays: &Replays, may_read: &dyn Fn(&str) -> bool) -> Self {
        let mut coverage = Self::default();
        for node in replays.judged() {
            // These do not depend on the change, so a caller cannot probe them.
            coverage
                .sampled
                .extend(node.flows.iter().flat_map(series_of));
            let rows = node.rows.iter();
            let visible = rows.filter(|row| row.namespaces.iter().any(|it| may_read(it)));
            for moved in visible.flat_map(|row| &row.moves) {
                coverage.sources.extend(series_of(&moved.from));
                coverage.targets.extend(moved.to.iter().flat_map(series_of));
            }
        }
        coverage
    }
}

fn series_of(flow: &FlowKey) -> Vec<Series> {
    let mut all = vec![Series::All, Series::Listener(flow.listener.to_string())];
    all.extend(flow.cluster.as_deref().map(Series::of_cluster));
    if let (Some(host), Some(route)) = (&flow.host, &flow.route) {
        let (host, route) = (host.to_string(), route.to_string());
        all.extend([Series::Host(host.clone()), Series::Route { host, route }]);
    }
    all
}

#[cfg(test)]
mod tests {
    use mesh_report::report::{ImpactRow, Move, NodeImpact};
    use proxy_config::parse_documents;

    use super::*;

    fn hosts(count: usize) -> ConfigSet {
        let host = |it| {
            format!(
                "---\n{{kind: VirtualHost, name: h{it}, domains: [h{it}], routes: [{{to: a}}]}}"
            )
        };
        let text = Vec::from_iter((0..count).map(host)).join("\n");
        ConfigSet::from_iter(parse_documents("test", &text).unwrap())
    }

    #[test]
    fn the_list_needs_no_sample_and_is_bounded() {
        let (before, after) = (hosts(1), hosts(FIELDS_MAX + 3));
        let list =
            ChangedFields::new(&before, (&after).into()).not_judged(&Replays::default(), |_| true);
        assert_eq!(list.len(), FIELDS_MAX + 1);
        assert_eq!(list[FIELDS_MAX].reason, "2 more fields");
    }

    #[test]
    fn a_team_does_not_learn_that_its_host_would_get_hidden_traffic() {
        let to = FlowKey {
            host: Some("h1".into()),
            route: Some("0".into()),
            ..FlowKey::default()
        };
        let row = ImpactRow {
            namespaces: vec!["bank".to_owned()],
            moves: vec![Move {
                to: Some(to),
                ..Move::default()
            }],
            ..ImpactRow::default()
        };
        let impact = NodeImpact {
            is_sampling: true,
            rows: vec![row],
            ..NodeImpact::default()
        };
        let (mut hit, miss) = (Replays::default(), Replays::default());
        hit.add("n1".parse().unwrap(), Ok(impact));
        let (before, after) = (hosts(1), hosts(2));
        let fields = ChangedFields::new(&before, (&after).into());
        assert!(fields.not_judged(&hit, |_| true).is_empty());
        assert!(fields.not_judged(&miss, |it| it == "bank").is_empty());
        let seen = fields.not_judged(&hit, |it| it == "default");
        assert_eq!(seen[0].resource, "VirtualHost/h1");
        assert_eq!(seen, fields.not_judged(&miss, |it| it == "default"));
    }
}
