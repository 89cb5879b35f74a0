//! Fits Envoy's filter chains into one Listener, which has one protocol and one TLS policy.
//!
//! One chain is the primary. Those that agree with it are merged, and the others are refused.

use serde_json::{Value, json};

use super::chain::{Action, Chain, Conditions};
use crate::envoy::read::{Lost, compact, lost, push_new};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};

pub(super) struct Merged<'a> {
    pub(super) chains: Vec<Chain<'a>>,
    primary: usize,
    /// Whether a plaintext chain serves the same as the TLS chains.
    accepts_plaintext: bool,
}

impl<'a> Merged<'a> {
    pub(super) fn of(listener: Field<'a>, mut chains: Vec<Chain<'a>>) -> Result<Self, Lost> {
        let twin = plaintext_twin(&chains);
        if let Some(position) = twin {
            chains.remove(position).field.same();
        }
        let served = chains
            .iter()
            .enumerate()
            .filter(|(_, chain)| chain.is_served());
        let best =
            served.min_by_key(|(_, it)| (!it.conditions.sources.is_empty(), it.tls.is_none()));
        let Some((primary, _)) = best else {
            if chains.is_empty() {
                listener.differs(Routing, "the listener has no filter chain; add one");
            }
            return Err(Lost);
        };
        for position in (0..chains.len()).filter(|it| *it != primary) {
            let chain = &chains[position];
            if let Some(difference) =
                difference(&chains[primary], chain).filter(|_| chain.is_served())
            {
                let consequence = format!(
                    "the chain has {difference} than the one in line {}, which one Listener cannot \
                     serve, so its clients are refused; give it a port of its own",
                    chains[primary].field.location().line
                );
                chain.field.dropped(Routing, &consequence);
                chains[position].action = Action::Refuse;
            }
        }
        let merged = Self {
            chains,
            primary,
            accepts_plaintext: twin.is_some(),
        };
        merged.report_wider_denials();
        let selects_by_alpn = merged.served().find(|it| !it.conditions.alpn.is_empty());
        match selects_by_alpn.filter(|_| !merged.is_plain_tcp()) {
            Some(chain) => Err(lost(
                chain.field,
                Routing,
                "only TLS passthrough can select by ALPN",
            )),
            None => Ok(merged),
        }
    }

    pub(super) fn primary(&self) -> &Chain<'a> {
        &self.chains[self.primary]
    }

    pub(super) fn served(&self) -> impl Iterator<Item = &Chain<'a>> {
        self.chains.iter().filter(|chain| chain.is_served())
    }

    /// Whether connections are forwarded as they are, with or without TLS.
    pub(super) fn is_plain_tcp(&self) -> bool {
        self.primary().tls.is_none() && matches!(self.primary().action, Action::Tcp(_))
    }

    /// Whether a chain is refused by the client's address, in [`filters`](Self::filters).
    pub(super) fn denies_by_source(&self, chain: &Chain<'_>) -> bool {
        let sources = &chain.conditions.sources;
        !sources.is_empty() && *sources != self.primary().conditions.sources
    }

    /// A denial by source covers the whole listener, even where Envoy chooses another chain.
    fn report_wider_denials(&self) {
        let may_overlap = !self.primary().conditions.sources.is_empty();
        for chain in self.chains.iter().filter(|it| self.denies_by_source(it)) {
            let Conditions {
                server_names,
                alpn,
                is_tls,
                sources: _,
            } = &chain.conditions;
            if may_overlap || !server_names.is_empty() || !alpn.is_empty() || is_tls.is_some() {
                let consequence = "its source ranges are denied on the whole listener; adapt the \
                                   filter `source-ranges`";
                chain.field.differs(Routing, consequence);
            }
        }
    }

    /// The Listener's filters on the client's address.
    pub(super) fn filters(&self) -> Vec<Value> {
        let primary = self.primary();
        let rules =
            |ranges: Vec<&String>| (!ranges.is_empty()).then(|| json!([{ "client_ips": ranges }]));
        let mut denied = Vec::new();
        for chain in self.chains.iter().filter(|it| self.denies_by_source(it)) {
            chain
                .conditions
                .sources
                .iter()
                .for_each(|range| push_new(&mut denied, range));
        }
        let allowed = primary.conditions.sources.iter().collect();
        let by_source = compact(json!({ "allow": rules(allowed), "deny": rules(denied) }));
        let mut filters = primary.filters.clone();
        if !by_source.is_null() {
            filters.insert(
                0,
                json!({ "name": "source-ranges", "authorize": by_source }),
            );
        }
        filters
    }

    /// The Listener's `tls`, or null.
    pub(super) fn tls(&self) -> Value {
        let primary = self.primary();
        let Some(policy) = &primary.tls else {
            return Value::Null;
        };
        // The first certificate is for unknown names, like the chain without names.
        let mut chains: Vec<_> = self.served().collect();
        chains.sort_by_key(|chain| !chain.conditions.server_names.is_empty());
        let (mut certificates, mut alpn) = (Vec::new(), Vec::new());
        for tls in chains.iter().filter_map(|chain| chain.tls.as_ref()) {
            tls.certificates
                .iter()
                .for_each(|it| push_new(&mut certificates, it));
            tls.alpn
                .iter()
                .for_each(|it| push_new(&mut alpn, it.as_str()));
        }
        let mut client = policy.client_certificate.clone();
        if let Action::Http(manager) = &primary.action {
            alpn.retain(|name| matches!(*name, "h2" | "http/1.1"));
            if manager.is_http1_only {
                alpn = vec!["http/1.1"];
            } else if alpn == ["h2", "http/1.1"] {
                alpn.clear();
            }
            if !client.is_null() {
                client["x_forwarded_client_cert"] = json!(manager.forwards_client_cert);
            }
        }
        let needs_name = policy.requires_sni || !chains[0].conditions.server_names.is_empty();
        compact(json!({
            "certificates": certificates,
            "mode": self.accepts_plaintext.then_some("optional"),
            "strict_sni": needs_name.then_some(true),
            "client_certificate": client,
            "minimum_version": policy.minimum_version,
            "alpn": alpn,
            "handshake_timeout": primary.handshake_timeout,
        }))
    }

    /// Reports the chains whose tuning, as `settings` gives it, is replaced by the primary's.
    pub(super) fn report_other_settings(&self, settings: impl Fn(&Action<'a>) -> Value) {
        let applied = settings(&self.primary().action);
        for chain in self
            .served()
            .filter(|chain| settings(&chain.action) != applied)
        {
            let consequence = format!(
                "all chains of a Listener share the timeouts and headers of the one in line {}",
                self.primary().field.location().line
            );
            chain.field.differs(Behavior, &consequence);
        }
    }
}

/// What keeps `chain` from sharing a Listener with `primary`.
fn difference(primary: &Chain<'_>, chain: &Chain<'_>) -> Option<&'static str> {
    let policy = |chain: &Chain<'_>| {
        let tls = chain.tls.as_ref();
        tls.map(|it| (it.client_certificate.clone(), it.minimum_version))
    };
    if chain.conditions.sources != primary.conditions.sources || chain.filters != primary.filters {
        return Some("other rules on the client's address");
    }
    if policy(chain) != policy(primary) {
        return Some("other TLS requirements");
    }
    match (&primary.action, &chain.action) {
        (Action::Http(_), Action::Http(_)) if chain.tls.is_none() => Some("other routes"),
        (Action::Http(first), Action::Http(second)) => {
            (!first.trusts_like(second)).then_some("other rules for paths or forwarded headers")
        }
        (Action::Tcp(first), Action::Tcp(second)) => {
            (chain.tls.is_some() && first.to != second.to).then_some("another target behind TLS")
        }
        _ => Some("another protocol"),
    }
}

/// The position of a plaintext chain with the same filters as the only other chain, which has TLS.
fn plaintext_twin(chains: &[Chain<'_>]) -> Option<usize> {
    let position = chains.iter().position(|chain| chain.tls.is_none())?;
    let (plain, secure) = match chains {
        [_, _] => (&chains[position], &chains[1 - position]),
        _ => return None,
    };
    let is_twin = secure.tls.as_ref()?.client_certificate.is_null()
        && secure.is_served()
        // A chain whose TLS was lost has none either.
        && plain.is_served()
        && plain.conditions.sources == secure.conditions.sources
        && plain.conditions.alpn.is_empty()
        && plain.conditions.server_names.is_empty()
        && plain.conditions.is_tls != Some(true)
        && is_equal(plain.field.peek("filters")?, secure.field.peek("filters")?);
    is_twin.then_some(position)
}

/// Whether two parts of the input are the same, apart from the names of their statistics.
fn is_equal<'a>(left: Field<'a>, right: Field<'a>) -> bool {
    let parts = |field: Field<'a>| {
        let mut parts = field.peek_parts();
        parts.retain(|part| !matches!(part.key(), Some("stat_prefix" | "statPrefix")));
        parts
    };
    let (ours, theirs) = (parts(left), parts(right));
    left.peek_text() == right.peek_text()
        && ours.len() == theirs.len()
        && ours
            .iter()
            .zip(&theirs)
            .all(|(a, b)| a.key() == b.key() && is_equal(*a, *b))
}
