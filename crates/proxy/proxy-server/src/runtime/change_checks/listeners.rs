//! The checks of changed listeners and their certificates.
//!
//! Handshakes run in memory, so the PROXY protocol and client certificates are no obstacle.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use mesh_report::report::CheckFinding;
use proxy_config::Domain;
use proxy_config::compiled::{CompiledConfig, Listener, Protocol};
use proxy_secrets::PrivateKeys;
use tls::{LoadError, ServedChain, ServerContext};

use super::check::{Check, Expected, Failure, Handshake, Test};
use super::uses::{ANY_LABEL, example_host, predecessor};
use crate::certificates::Certificates;
use crate::certificates::managed::ManagedCertificates;
use crate::certificates::settings::{TlsServer, acceptor_settings};

/// Reads certificate files.
pub(super) fn checks(
    before: &CompiledConfig,
    after: &CompiledConfig,
    keys: &dyn PrivateKeys,
    certificates: &Certificates,
) -> Vec<Check> {
    let mut checks = Vec::new();
    for new in after.listeners.values() {
        let old = predecessor(before, new);
        if old.is_some_and(|old| Arc::ptr_eq(old, new)) && before.defaults == after.defaults {
            continue;
        }
        let mut add = |test, expected| {
            checks.push(Check {
                subject: subject(new, None),
                test,
                expected,
            })
        };
        let has_moved = old.is_none_or(|old| old.bind != new.bind);
        add(
            Test::Listening(Arc::clone(new)),
            Expected::to_pass_if(has_moved),
        );
        if old.is_some_and(|old| has_other_client_requirements(old, new)) {
            let reason = "only its clients can show that they meet its new requirements";
            add(Test::Impossible(reason.to_owned()), Expected::Nothing);
        }
        match name_checks(old, new, keys, certificates.last_loaded(&new.name).as_ref()) {
            Ok(names) => checks.extend(names),
            Err(error) => add(Test::Impossible(error.to_string()), Expected::Nothing),
        }
    }
    checks
}

fn has_other_client_requirements(old: &Listener, new: &Listener) -> bool {
    let tls = |it: &Listener| {
        let tls = it.tls.as_ref()?;
        Some((
            tls.client.clone(),
            tls.minimum_version,
            tls.alpn.clone(),
            tls.strict_sni,
            tls.is_optional,
        ))
    };
    old.proxy_protocol != new.proxy_protocol || tls(old) != tls(new)
}

fn name_checks(
    old: Option<&Arc<Listener>>,
    new: &Arc<Listener>,
    keys: &dyn PrivateKeys,
    active: Option<&TlsServer>,
) -> Result<Vec<Check>, LoadError> {
    let old = old.filter(|it| it.tls.is_some());
    // With passthrough, the certificates are the upstreams'.
    if (old.is_none() && new.tls.is_none()) || matches!(new.protocol, Protocol::TlsPassthrough(_)) {
        return Ok(Vec::new());
    }
    let is_same_tls = old.is_some_and(|old| old.tls == new.tls);
    let (old_domains, new_domains) = (old.map(|it| domains(it)).unwrap_or_default(), domains(new));
    let mut names = if is_same_tls {
        &old_domains ^ &new_domains
    } else {
        &old_domains | &new_domains
    };
    if is_same_tls && names.is_empty() {
        return Ok(Vec::new());
    }
    let server = load(new, keys, active)?;
    // Its files may be gone, and then nothing shows that a name had a certificate.
    let earlier = old.and_then(|old| load(old, keys, active).ok()?);
    if !is_same_tls {
        // These are the only known names of a TCP listener, or of a host for `*`.
        let certified = earlier
            .iter()
            .chain(&server)
            .flat_map(|it| it.context.names());
        names.extend(certified.map(|name| name.replacen('*', ANY_LABEL, 1)));
    }
    names.retain(|name| new_domains.contains(name) || serves(new, name));
    let check = |name: String| {
        let handshake = |server: &TlsServer, earlier| {
            let (name, server) = (name.clone(), server.clone());
            Test::Handshake(Handshake {
                name,
                server,
                earlier,
            })
        };
        let expected = match &earlier {
            // The node may already have dropped a managed certificate that it no longer needs.
            Some(it) if is_managed(&it.listener, &name) && new.issuer() != it.listener.issuer() => {
                Expected::ToPass
            }
            Some(it) if !is_same_tls => Expected::AsBefore(Box::new(handshake(it, None))),
            _ => Expected::Nothing,
        };
        let test = match &server {
            Some(server) => handshake(server, earlier.clone()),
            None => Test::Impossible("the listener no longer serves TLS".to_owned()),
        };
        Check {
            subject: subject(new, Some(&name)),
            test,
            expected,
        }
    };
    Ok(names.into_iter().map(check).collect())
}

/// A server name for each domain that a certificate can cover.
fn domains(listener: &Listener) -> BTreeSet<String> {
    let hosts = listener
        .router()
        .into_iter()
        .flat_map(|it| it.virtual_hosts());
    let domains = hosts.flat_map(|host| host.domains()).map(|it| &it.domain);
    let certifiable = domains.filter(|it| matches!(it, Domain::Exact(_) | Domain::Suffix(_)));
    certifiable
        .map(|it| example_host(it).replace(['[', ']'], ""))
        .collect()
}

fn serves(listener: &Listener, name: &str) -> bool {
    let port = listener.bind.port();
    let host = if name.contains(':') {
        format!("[{name}]:{port}")
    } else {
        format!("{name}:{port}")
    };
    listener
        .router()
        .is_none_or(|it| it.virtual_host(&host).is_some())
}

/// Whether the listener has a managed certificate for exactly this name, once that is issued.
fn is_managed(listener: &Listener, name: &str) -> bool {
    listener
        .issuer()
        .is_some_and(|it| listener.needs_certificate(&it.id, name))
}

/// Loads only the certificates that `active` does not have.
fn load(
    listener: &Arc<Listener>,
    keys: &dyn PrivateKeys,
    active: Option<&TlsServer>,
) -> Result<Option<TlsServer>, LoadError> {
    let Some(tls) = &listener.tls else {
        return Ok(None);
    };
    let settings = acceptor_settings(tls, keys, active)?;
    let context = Arc::new(match active {
        Some(active) => active.context.reconfigure(settings)?,
        None => ServerContext::load(settings)?,
    });
    Ok(Some(TlsServer {
        listener: Arc::clone(listener),
        context,
    }))
}

fn subject(listener: &Listener, name: Option<&str>) -> CheckFinding {
    let message = match name.map(|it| it.replacen(ANY_LABEL, "*", 1)) {
        Some(name) => format!("the handshake for {name} on Listener/{}", listener.name),
        None => format!("Listener/{}", listener.name),
    };
    CheckFinding {
        listener: Some(listener.name.to_string()),
        cluster: None,
        message,
    }
}

pub(super) fn run_handshake(
    handshake: &Handshake,
    managed: &ManagedCertificates,
) -> Result<(), Failure> {
    let chain = served(&handshake.server, &handshake.name, managed)?;
    let earlier = handshake
        .earlier
        .as_ref()
        .and_then(|it| served(it, &handshake.name, managed).ok());
    match earlier.is_some_and(|it| chain.lacks_intermediate_of(&it)) {
        true => Err("the chain no longer has the intermediate certificate".into()),
        false => Ok(()),
    }
}

/// Chooses between supplied and managed certificates as a worker does.
fn served(
    server: &TlsServer,
    name: &str,
    managed: &ManagedCertificates,
) -> Result<ServedChain, Failure> {
    let TlsServer { listener, context } = server;
    let is_supplied = context.has_certificate_for(name);
    let certificate = match name.parse::<IpAddr>() {
        Ok(address) => managed.for_address(listener, address),
        Err(_) => managed.for_name(listener, name).filter(|_| !is_supplied),
    };
    context
        .handshake(name, certificate.as_ref())
        .map_err(|error| {
            match certificate.is_none() && !is_supplied && listener.issuer().is_some() {
                true => Failure::pending("no managed certificate has been issued"),
                false => Failure::new(error),
            }
        })
}
