//! The settings that a route inherits from its virtual host, route configuration and manager.

use crate::envoy::filters::{Effects, HttpFilters, Overrides};
use crate::envoy::header_edits::{Edits, NetEdits, Side};
use crate::field::Field;

/// What a route configuration, a virtual host and a route all have.
pub(super) struct Level<'a> {
    pub(super) field: Field<'a>,
    pub(super) edits: Edits<'a>,
    pub(super) overrides: Overrides<'a>,
}

/// What all routes of one connection manager share.
pub(super) struct Scope<'a, 's> {
    pub(super) manager: Field<'a>,
    pub(super) config: Level<'a>,
    pub(super) filters: &'s HttpFilters<'a>,
    pub(super) internal_headers: Edits<'a>,
    pub(super) specific_edits_win: bool,
}

/// What all routes of one virtual host share.
pub(super) struct HostScope<'a, 's> {
    pub(super) site: &'s Scope<'a, 's>,
    pub(super) host: Level<'a>,
    /// What the filters do on a route that does not override them.
    pub(super) effects: Effects<'a>,
}

impl<'a> Level<'a> {
    pub(super) fn read(field: Field<'a>, filters: &HttpFilters<'a>) -> Self {
        Self {
            field,
            edits: Edits::read(field, filters.downstream.tls),
            overrides: filters.overrides(field),
        }
    }
}

impl<'a> HostScope<'a, '_> {
    /// The net effect of all edits on a route whose `own` ones start with the most specific.
    pub(super) fn edits(&self, own: &[&Edits<'a>], effects: &Effects<'a>) -> NetEdits {
        let mut levels = own.to_vec();
        levels.extend([&self.host.edits, &self.site.config.edits]);
        if self.site.specific_edits_win {
            levels.reverse();
        }
        // The router applies these levels, and it is the filter nearest to the upstream.
        let mut all = self.site.internal_headers.clone();
        all.extend(Side::Request, &[&effects.edits]);
        all.extend(Side::Request, &levels);
        all.extend(Side::Response, &levels);
        all.extend(Side::Response, &[&effects.edits]);
        all.net()
    }
}
