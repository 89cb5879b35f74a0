//! Orders the rules that apply to each domain by the API's precedence.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::filters::Origin;
use super::gateway::Gateways;
use super::parents::Parent;
use super::rules::Rule;
use crate::field::Field;
use crate::kubernetes::builder::Builder;
use crate::kubernetes::hosts::{Site, covers, specificity};
use crate::kubernetes::object::Id;
use crate::kubernetes::service::Protocol;
use crate::value::unique;

/// The rules of one route on one parent.
#[derive(Debug)]
pub(super) struct Attachment<'a> {
    pub(super) origin: Field<'a>,
    pub(super) id: Id,
    pub(super) parent: Parent,
    pub(super) rules: Vec<Rule>,
}

impl Attachment<'_> {
    /// The hosts that it serves on `section`.
    fn hostnames(&self, section: usize) -> &[String] {
        match &self.parent {
            Parent::Section { index, hostnames } if *index == section => hostnames,
            _ => &[],
        }
    }
}

/// `attachments` are in the order that breaks ties: oldest first, then by name.
pub(super) fn build<'a>(
    attachments: &[Attachment<'a>],
    gateways: &Gateways<'a>,
    builder: &mut Builder<'a>,
) -> Vec<Site<'a>> {
    let listeners = unique(gateways.sections.iter().map(|section| section.listener));
    let mut sites: Vec<_> = listeners
        .into_iter()
        .flat_map(|it| listener_sites(it, attachments, gateways))
        .collect();
    sites.extend(service_sites(attachments, builder));
    sites
}

fn listener_sites<'a>(
    index: Option<usize>,
    attachments: &[Attachment<'a>],
    gateways: &Gateways<'a>,
) -> Vec<Site<'a>> {
    let listener = index.map(|index| &gateways.listeners.all[index]);
    let origin = listener.map(|it| Origin {
        scheme: it.scheme(),
        port: it.socket.port,
    });
    let sections = gateways.sections.iter().enumerate();
    let sections: Vec<_> = sections
        .filter(|(_, section)| section.listener == index)
        .collect();
    let routed = sections
        .iter()
        .flat_map(|(index, _)| attachments.iter().flat_map(|it| it.hostnames(*index)));
    let routed: BTreeSet<&String> = routed.collect();
    // A section keeps its hosts from the routes of broader sections, even if it has no routes.
    let isolated = sections.iter().map(|(_, section)| &section.hostname);
    let isolated = isolated.filter(|name| routed.iter().any(|broader| covers(broader, name)));
    let domains: BTreeSet<_> = routed.iter().copied().chain(isolated).collect();

    let mut sites = Vec::new();
    for domain in domains {
        let covering = || {
            sections
                .iter()
                .filter(|(_, it)| covers(&it.hostname, domain))
        };
        let Some((_, owner)) = covering().max_by_key(|(_, it)| specificity(&it.hostname)) else {
            continue;
        };
        let own: Vec<_> = covering()
            .filter(|(_, it)| it.hostname == owner.hostname)
            .collect();
        let mut rules = Vec::new();
        for attachment in attachments {
            let names = own
                .iter()
                .flat_map(|(index, _)| attachment.hostnames(*index));
            let best = names
                .filter(|name| covers(name, domain))
                .map(|name| specificity(name))
                .max();
            rules.extend(best.iter().flat_map(|best| {
                attachment
                    .rules
                    .iter()
                    .map(move |rule| (*best, attachment, rule))
            }));
        }
        rules.sort_by_key(|(host, _, rule)| Reverse((*host, rule.precedence)));
        let first = rules.first().map(|(_, attachment, _)| attachment);
        sites.push(Site {
            origin: first.map_or(owner.origin, |it| it.origin),
            owner: first.map_or(&owner.gateway, |it| &it.id).clone(),
            domain: domain.clone(),
            port: None,
            listener: listener.map(|it| it.id.clone()),
            routes: rules
                .iter()
                .map(|(_, _, rule)| rule.route(origin))
                .collect(),
        });
    }
    sites
}

fn service_sites<'a>(attachments: &[Attachment<'a>], builder: &mut Builder<'a>) -> Vec<Site<'a>> {
    for attachment in attachments {
        if let Parent::Service { id, port } = &attachment.parent {
            let service = builder.service(attachment.origin, id);
            let index = service.port(*port);
            let port = &mut service.ports[index];
            port.protocol = port.known_protocol().or(Some(Protocol::Http));
        }
    }
    let mut sites = Vec::new();
    for (source, service) in &builder.services {
        for (index, own) in service.ports.iter().enumerate() {
            let takes_routes = service.ports.len() == 1
                || own.known_protocol().is_some_and(|it| it != Protocol::Tcp);
            let applies = |it: &&Attachment<'a>| match &it.parent {
                Parent::Service { id, port } => {
                    id == source && port.map_or(takes_routes, |it| it == own.dialled())
                }
                Parent::Section { .. } => false,
            };
            let applying: Vec<_> = attachments.iter().filter(applies).collect();
            let mut rules: Vec<_> = applying.iter().flat_map(|it| &it.rules).collect();
            rules.sort_by_key(|rule| Reverse(rule.precedence));
            sites.extend(applying.first().map(|first| {
                Site {
                    origin: first.origin,
                    owner: service.id.clone(),
                    domain: service.domain(index),
                    port: service.target(index).port,
                    listener: None,
                    routes: rules
                        .iter()
                        .map(|rule| builder.route_for_port(rule.route(None), index))
                        .collect(),
                }
            }));
        }
    }
    sites
}
