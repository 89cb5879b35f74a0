//! The protections of connections: addresses, TLS on both sides, and trust in proxies.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::analysis::{IndexedSet, may_overlap};
use proxy_config::compiled::{
    Defaults, ForwardedClientCert, ForwardingPolicy, ProxyProtocolPolicy,
};
use proxy_config::resource::{
    ClientCertificateMode, ClientCertificateSpec, ClusterSpec, ClusterTlsSpec, ListenerProtocol,
    ListenerSpec, ListenerTlsFields, SecretSpec, Spec, TlsMode,
};
use proxy_config::{ConfigSet, Kind, Network, NetworkSet, Resource, ResourceId, SubjectName};

use super::clients::is_specific;
use super::findings::{Findings, Gap, added};

pub(super) fn compare(
    before: &ConfigSet,
    after: &IndexedSet,
    changed: &[ResourceId],
    findings: &mut Findings,
) {
    let (old_defaults, new_defaults) = (defaults(before), defaults(after));
    let mut ids = BTreeSet::from_iter(changed.iter().cloned());
    if old_defaults != new_defaults {
        ids.extend(after.of_kind(Kind::Listener).map(|it| it.id()));
    }
    let mut extended = BTreeSet::new();
    for (id, resource) in ids.iter().filter_map(|id| Some((id, after.resource(id)?))) {
        match (before.resource(id).map(|it| &it.spec), &resource.spec) {
            (Some(Spec::Cluster(old)), Spec::Cluster(new)) => {
                findings.add_all(id, cluster_gaps(old, new), "")
            }
            (_, Spec::Listener(new)) => {
                for old in predecessors(before, resource, new) {
                    let mut gaps = listener_gaps(old, new);
                    if old.is_http() && new.is_http() {
                        let (old, new) = (old.client_settings(), new.client_settings());
                        gaps.extend(forwarding_gaps(
                            old.forwarding(&old_defaults),
                            new.forwarding(&new_defaults),
                        ));
                    }
                    findings.add_all(id, gaps, &format!("{} {:?}", new.bind, resource.nodes()));
                }
            }
            (Some(Spec::Secret(old)), Spec::Secret(new)) if gains_ca(old, new) => {
                extended.insert(id);
            }
            _ => {}
        }
    }
    if !extended.is_empty() {
        add_ca_grants(after, &extended, findings);
    }
}

fn gains_ca(old: &SecretSpec, new: &SecretSpec) -> bool {
    let (Some(old), Some(new)) = (&old.trusted_ca, &new.trusted_ca) else {
        return false;
    };
    let [old, new] = [old, new].map(|it| it.text().replace(char::is_whitespace, ""));
    let known = BTreeSet::from_iter(old.split("-----"));
    new.split("-----").any(|it| !known.contains(it))
}

/// Reports the Listeners and Clusters that verify their peers with one of `secrets`.
fn add_ca_grants(after: &IndexedSet, secrets: &BTreeSet<&ResourceId>, findings: &mut Findings) {
    let users = secrets.iter().flat_map(|id| after.referrers(id));
    for user in BTreeMap::from_iter(users.map(|it| (it.id(), it))).into_values() {
        for reference in user.spec.references(user.namespace()) {
            let (topic, trust) = match reference.path.as_str() {
                _ if !secrets.contains(&reference.target) => continue,
                "tls.client_certificate.trusted_ca" => ("certificate", "accepts the clients"),
                "tls.trusted_ca" => ("tls", "trusts the endpoints"),
                _ => continue,
            };
            let text = format!("now {trust} of a new CA in {}", reference.target);
            findings.add_all(&user.id(), vec![Gap::grant(topic, text)], "");
        }
    }
}

/// The mesh's settings for forwarded headers.
fn defaults(set: &ConfigSet) -> Defaults {
    match set.of_kind(Kind::Defaults).next().map(|it| &it.spec) {
        Some(Spec::Defaults(spec)) => Defaults {
            trusted_hops: spec.trusted_hops.unwrap_or(0),
            trusted_proxies: spec.trusted_proxies.as_deref().map(NetworkSet::new),
            ..Defaults::default()
        },
        _ => Defaults::default(),
    }
}

/// The listeners that had this one's address on some node, or else the one with its name.
pub(super) fn predecessors<'a>(
    before: &'a ConfigSet,
    resource: &Resource,
    new: &ListenerSpec,
) -> Vec<&'a ListenerSpec> {
    let is_udp = |it: &ListenerSpec| it.protocol == ListenerProtocol::Udp;
    let mut all = Vec::new();
    for other in before.of_kind(Kind::Listener) {
        if let Spec::Listener(old) = &other.spec
            && old.bind.conflicts(&new.bind)
            && is_udp(old) == is_udp(new)
            && may_overlap(other.nodes(), resource.nodes())
        {
            all.push(old);
        }
    }
    match before.resource(&resource.id()).map(|it| &it.spec) {
        Some(Spec::Listener(old)) if all.is_empty() => vec![old],
        _ => all,
    }
}

pub(super) fn is_loopback(spec: &ListenerSpec) -> bool {
    spec.bind
        .ip
        .is_some_and(|it| it.to_canonical().is_loopback())
}

pub(super) fn is_encrypted(spec: &ListenerSpec) -> bool {
    spec.protocol == ListenerProtocol::TlsPassthrough
        || spec
            .tls
            .as_ref()
            .is_some_and(|it| it.fields().mode == TlsMode::Required)
}

pub(super) fn needs_certificate(spec: &ListenerSpec) -> bool {
    let client = spec
        .tls
        .as_ref()
        .and_then(|it| it.fields().client_certificate.as_ref());
    client.is_some_and(|it| it.mode == ClientCertificateMode::Required)
}

fn listener_gaps(old: &ListenerSpec, new: &ListenerSpec) -> Vec<Gap> {
    // Routes and filters are compared by example, and forwarded headers with their defaults.
    let ListenerSpec {
        bind,
        protocol: _,
        tls,
        redirect_to_https,
        proxy_protocol: _,
        connections_per_client: _,
        routes: _,
        to: _,
        idle_timeout: _,
        head_timeout: _,
        stream_idle_timeout: _,
        request_timeout: _,
        trusted_proxies: _,
        trusted_hops: _,
        untrusted_forwarded_headers: _,
        sni_domains,
        escaped_slashes: _,
        lenient_urls: _,
        http2: _,
        http3: _,
        http3_advertised_port: _,
        connection_keepalive: _,
        headers: _,
        error_pages: _,
        filters: _,
    } = new;
    let mut gaps = trust_gaps(
        proxy_sources(old).as_deref(),
        proxy_sources(new).as_deref(),
        "PROXY headers",
    );
    if is_loopback(old) && !is_loopback(new) {
        gaps.push(Gap::lost(
            "bind",
            format!("now listens on {bind}, beyond loopback"),
        ));
    }
    if (is_encrypted(old) || (old.tls.is_some() && tls.is_none())) && !is_encrypted(new) {
        let text = if tls.is_some() {
            "no longer needs TLS"
        } else {
            "no longer uses TLS"
        };
        gaps.push(Gap::lost("tls", text));
    }
    if old.redirect_to_https.is_some() && redirect_to_https.is_none() && tls.is_none() {
        gaps.push(Gap::lost("tls", "no longer redirects to HTTPS"));
    }
    if needs_certificate(old) && !needs_certificate(new) {
        gaps.push(Gap::lost(
            "certificate",
            "no longer needs a client certificate",
        ));
    }
    if let (Some(before), Some(after)) = (&old.tls, tls) {
        gaps.extend(tls_gaps(before.fields(), after.fields()));
        if sni_domains.is_empty() && !old.sni_domains.is_empty() {
            gaps.push(Gap::lost("tls", "no longer compares the host with the SNI"));
        }
    }
    gaps
}

/// `None` stands for every peer.
fn proxy_sources(spec: &ListenerSpec) -> Option<Box<[Network]>> {
    match spec.proxy_protocol.as_ref().map(|it| it.compile()) {
        Some(ProxyProtocolPolicy { mode: _, trusted }) => trusted,
        None => Some(Box::default()),
    }
}

/// `None` stands for every peer.
fn trust_gaps(old: Option<&[Network]>, new: Option<&[Network]>, what: &str) -> Vec<Gap> {
    let Some(old) = old.map(NetworkSet::new) else {
        return Vec::new();
    };
    let Some(new) = new else {
        return vec![Gap::lost(
            "proxies",
            format!("now trusts the {what} of every client"),
        )];
    };
    let fresh = new
        .iter()
        .filter(|it| !old.covers(&NetworkSet::new(&[**it])));
    fresh
        .map(|it| {
            Gap::lost("proxies", format!("now trusts the {what} of {it}"))
                .granted_if(is_specific(it.first_address(), it.prefix_len()))
        })
        .collect()
}

fn trusted_peers(policy: ForwardingPolicy<'_>) -> Option<&[Network]> {
    match policy.trusts_any() {
        true => policy.proxies.map(NetworkSet::networks),
        false => Some(&[]),
    }
}

fn forwarding_gaps(old: ForwardingPolicy<'_>, new: ForwardingPolicy<'_>) -> Vec<Gap> {
    let ForwardingPolicy {
        proxies: _,
        hops,
        removes_untrusted,
        appends_peer: _,
    } = new;
    let mut gaps = trust_gaps(trusted_peers(old), trusted_peers(new), "forwarded headers");
    if old.trusts_any() && new.trusts_any() && hops > old.hops.max(1) {
        let text =
            format!("now trusts {hops} entries of x-forwarded-for, which clients can extend");
        gaps.push(Gap::lost("proxies", text));
    }
    if old.removes_untrusted && !removes_untrusted {
        gaps.push(Gap::lost(
            "proxies",
            "now passes on the forwarded headers of every client",
        ));
    }
    gaps
}

fn tls_gaps(old: &ListenerTlsFields, new: &ListenerTlsFields) -> Vec<Gap> {
    let ListenerTlsFields {
        certificates: _,
        issuer: _,
        acme: _,
        mode: _,
        strict_sni,
        client_certificate,
        minimum_version,
        alpn: _,
        handshake_timeout: _,
    } = new;
    let mut gaps = Vec::new();
    if minimum_version.unwrap_or_default() < old.minimum_version.unwrap_or_default() {
        gaps.push(Gap::lost("tls", "now accepts an older version of TLS"));
    }
    if old.strict_sni && !strict_sni {
        gaps.push(Gap::lost("tls", "now accepts any server name"));
    }
    let (Some(old), Some(new)) = (&old.client_certificate, client_certificate) else {
        return gaps;
    };
    let ClientCertificateSpec {
        trusted_ca,
        mode: _,
        subject_alt_names,
        x_forwarded_client_cert,
    } = new;
    if *trusted_ca != old.trusted_ca {
        gaps.push(Gap::grant(
            "certificate",
            format!("now accepts the clients of the CA {trusted_ca}"),
        ));
    }
    if !old.subject_alt_names.is_empty() {
        gaps.extend(name_grants(&old.subject_alt_names, subject_alt_names));
        if subject_alt_names.is_empty() {
            gaps.push(Gap::lost(
                "certificate",
                "now accepts client certificates with any name",
            ));
        }
    }
    let passes = |mode: ForwardedClientCert| match mode {
        ForwardedClientCert::Sanitize | ForwardedClientCert::Set => false,
        ForwardedClientCert::Append | ForwardedClientCert::Forward => true,
    };
    if passes(*x_forwarded_client_cert) && !passes(old.x_forwarded_client_cert) {
        gaps.push(Gap::lost(
            "certificate",
            "clients can now set x-forwarded-client-cert",
        ));
    }
    gaps
}

fn name_grants(old: &[SubjectName], new: &[SubjectName]) -> Vec<Gap> {
    let texts = added(old, new).map(|it| format!("now accepts certificates for {}", it.as_str()));
    texts.map(|it| Gap::grant("certificate", it)).collect()
}

fn cluster_gaps(old: &ClusterSpec, new: &ClusterSpec) -> Vec<Gap> {
    let (old, new) = match (old.tls.as_deref(), new.tls.as_deref()) {
        (None, _) => return Vec::new(),
        (Some(_), None) => return vec![Gap::lost("tls", "no longer uses TLS to its endpoints")],
        (Some(old), Some(new)) => (old, new),
    };
    let ClusterTlsSpec {
        trusted_ca,
        sni,
        auto_sni,
        subject_alt_names,
        pinned_sha256,
        certificate: _,
        minimum_version,
        alpn: _,
    } = new;
    let mut gaps = Vec::new();
    if minimum_version.unwrap_or_default() < old.minimum_version.unwrap_or_default() {
        gaps.push(Gap::lost("tls", "now accepts an older version of TLS"));
    }
    if !pinned_sha256.is_empty() {
        return gaps;
    }
    if !old.pinned_sha256.is_empty() || *trusted_ca != old.trusted_ca {
        gaps.push(match trusted_ca {
            Some(ca) => Gap::grant("tls", format!("now trusts the endpoints of the CA {ca}")),
            None => Gap::lost("tls", "now trusts every CA of the system"),
        });
    }
    let had_names = !old.subject_alt_names.is_empty();
    if had_names {
        gaps.extend(name_grants(&old.subject_alt_names, subject_alt_names));
    }
    if subject_alt_names.is_empty() {
        let keeps_name = old
            .subject_alt_names
            .iter()
            .any(|it| Some(it.as_str()) == sni.as_deref());
        if had_names && !keeps_name {
            gaps.push(Gap::lost(
                "tls",
                "no longer requires the listed names of its endpoints",
            ));
        } else if *auto_sni && !old.auto_sni {
            gaps.push(Gap::lost(
                "tls",
                "now verifies the name that each request specifies",
            ));
        }
    }
    gaps
}
