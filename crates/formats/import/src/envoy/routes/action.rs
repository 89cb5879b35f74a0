//! What a route does with a request. An action that cannot be converted responds with 503.

use serde_json::{Value, json};

use super::scope::HostScope;
use super::targets::{self, Variant};
use super::{forward, local_reply, rewrite};
use crate::envoy::context::Context;
use crate::envoy::filters::Effects;
use crate::envoy::header_edits::Edits;
use crate::envoy::matchers::conditions::Conditions;
use crate::envoy::matchers::route_match::Matched;
use crate::envoy::read::{Lost, extend, lost};
use crate::envoy::settings::{check_route, is_on};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

pub(super) struct Action<'a> {
    field: Field<'a>,
    kind: Kind,
    /// In order; the last has no conditions.
    pub(super) variants: Vec<Variant>,
    /// The edits that the action itself makes.
    pub(super) edits: Edits<'a>,
}

enum Kind {
    /// With the fields that go with `to`.
    Forward(Value),
    Redirect,
    Respond,
}

pub(super) fn unavailable() -> Value {
    json!({"respond": {"status": 503}})
}

impl<'a> Action<'a> {
    pub(super) fn read(
        route: Field<'a>,
        scope: &HostScope<'a, '_>,
        effects: &Effects<'a>,
        cx: &mut Context<'a, '_>,
    ) -> Self {
        let local = |field, kind, fields| Self {
            field,
            kind,
            variants: vec![Variant::always(fields)],
            edits: Edits::default(),
        };
        if let Some(field) = route.get("route") {
            Self::forward(route, field, scope, effects, cx).unwrap_or_else(|Lost| {
                field.same();
                local(field, Kind::Respond, unavailable())
            })
        } else if let Some(field) = route.get("redirect") {
            local(field, Kind::Redirect, json!({}))
        } else if let Some(field) = route.get("direct_response") {
            local(field, Kind::Respond, local_reply::respond(field))
        } else {
            let why = "the route has no action that Skein has, so it responds with 503; give it \
                       `to`, `redirect` or `respond`";
            route.dropped(Impact::Routing, why);
            local(route, Kind::Respond, unavailable())
        }
    }

    fn forward(
        route: Field<'a>,
        field: Field<'a>,
        scope: &HostScope<'a, '_>,
        effects: &Effects<'a>,
        cx: &mut Context<'a, '_>,
    ) -> Result<Self, Lost> {
        let settings = forward::settings(route, field, scope, effects);
        let mut upgrades = settings["upgrades"].as_array().into_iter().flatten();
        if route.at("match.connect_matcher").is_some() && !upgrades.any(|it| it == "connect") {
            let why = "the route responds with 503, because Skein cannot pass CONNECT on to \
                       another proxy; use a `tcp` listener for that";
            return Err(lost(field, Impact::Routing, why));
        }
        let mut targets = targets::read(field, scope, cx)?;
        if is_on(field, "append_x_forwarded_host") && rewrite::changes_host(field) {
            targets.edits.add_forwarded_host(field);
        }
        Ok(Self {
            field,
            kind: Kind::Forward(settings),
            variants: forward::with_grpc_routes(field, targets.variants),
            edits: targets.edits,
        })
    }

    /// The fields of a Skein route with these `conditions`, on which path rewrites depend.
    pub(super) fn complete(
        &self,
        variant: &Variant,
        matched: &Matched,
        conditions: &Conditions,
    ) -> Value {
        self.try_complete(variant, matched, conditions)
            .unwrap_or_else(|Lost| {
                self.field.same();
                unavailable()
            })
    }

    fn try_complete(
        &self,
        variant: &Variant,
        matched: &Matched,
        conditions: &Conditions,
    ) -> Result<Value, Lost> {
        let mut fields = variant.fields.clone();
        match &self.kind {
            Kind::Forward(settings) => {
                let rewrite = rewrite::request(self.field, matched, conditions.path())?;
                if fields.get("to").is_some() {
                    fields["rewrite"] = rewrite;
                    extend(&mut fields, settings.clone());
                    extend(&mut fields, variant.fields.clone());
                }
            }
            Kind::Redirect => {
                fields["redirect"] = local_reply::redirect(self.field, matched, conditions.path())?;
            }
            Kind::Respond => {}
        }
        let fields = without_defaults(fields);
        let mut route = json!({"match": conditions.to_json()});
        extend(&mut route, fields.clone());
        check_route(&route).map_err(|error| {
            let why = format!("the route responds with 503, because Skein rejects it: {error}");
            lost(self.field, Impact::Routing, &why)
        })?;
        Ok(fields)
    }
}
