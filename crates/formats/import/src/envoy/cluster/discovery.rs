//! A cluster's type, and how it resolves names.

use crate::envoy::extension::Extension;
use crate::envoy::read::{Lost, Read, lost};
use crate::field::Field;
use crate::finding::Impact::{Behavior, Routing};

/// Reads how the cluster discovers its endpoints.
pub(super) fn check(cluster: Field<'_>) -> Result<(), Lost> {
    dns_settings(cluster);
    if let Some(field) = cluster.get("cluster_type") {
        let custom = Extension::of(field);
        if !custom.is("DnsCluster", "dns")
            && !custom.is("", "strict_dns")
            && !custom.is("", "logical_dns")
        {
            let consequence = format!(
                "clusters of the type {:?} are not supported, so its requests fail; list its \
                 endpoints, with priorities for failover",
                custom.label()
            );
            return Err(lost(field, Routing, &consequence));
        }
        custom.config.into_iter().for_each(dns_settings);
    }
    let Some(kind) = cluster.get("type") else {
        return Ok(());
    };
    match kind.keyword().as_deref() {
        None | Some("STATIC" | "STRICT_DNS" | "EDS") => {}
        Some("LOGICAL_DNS") => kind.differs(
            Behavior,
            "all addresses of the name are used, not only the first",
        ),
        Some("ORIGINAL_DST") => {
            cluster.same_all(&["original_dst_lb_config"]);
            let consequence = "Skein does not forward to the original destination, so its requests \
                               fail; list the endpoints";
            return Err(lost(kind, Routing, consequence));
        }
        Some(_) => kind.invalid(
            "unknown cluster type",
            "write STATIC, STRICT_DNS, LOGICAL_DNS or EDS",
        ),
    }
    Ok(())
}

fn dns_settings(cluster: Field<'_>) {
    cluster.same_all(&["respect_dns_ttl", "all_addresses_in_single_endpoint"]);
    cluster.drop_each(
        &[
            "dns_refresh_rate",
            "dns_jitter",
            "dns_failure_refresh_rate",
            "dns_min_refresh_rate",
        ],
        Behavior,
        "a name is resolved again when its TTL expires, after 5 s to 5 min",
    );
    cluster.drop_each(
        &[
            "dns_resolvers",
            "use_tcp_for_dns_lookups",
            "dns_resolution_config",
            "typed_dns_resolver_config",
        ],
        Behavior,
        "names are resolved with the node's DNS settings",
    );
}

/// The `dns_family` of a DNS cluster, unless it is Skein's default.
pub(super) fn dns_family(cluster: Field<'_>) -> Option<&'static str> {
    let custom = cluster.get("cluster_type").map(Extension::of);
    let uses_dns = custom.is_some()
        || cluster
            .keyword_of("type")
            .is_some_and(|it| it.ends_with("_DNS"));
    let extension = custom
        .filter(|it| it.kind == "DnsCluster")
        .and_then(|it| it.config);
    if extension.is_some() {
        cluster.drop_each(
            &["dns_lookup_family"],
            Behavior,
            "this has no effect, because `cluster_type` takes precedence; remove it",
        );
    }
    let field = extension.unwrap_or(cluster).get("dns_lookup_family");
    let family = match field.and_then(Field::keyword).as_deref() {
        None | Some("AUTO" | "UNSPECIFIED") => "v6_preferred",
        Some("V4_ONLY") => "v4_only",
        Some("V6_ONLY") => "v6_only",
        Some("V4_PREFERRED") => "v4_preferred",
        Some("ALL") => return None,
        Some(_) => {
            field?.invalid(
                "unknown family",
                "write AUTO, V4_ONLY, V6_ONLY, V4_PREFERRED or ALL",
            );
            return None;
        }
    };
    uses_dns.then_some(family)
}
