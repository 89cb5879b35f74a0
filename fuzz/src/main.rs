//! The fuzzer binary, which `fuzz/run` starts. It runs the target that `SKEIN_FUZZ` names.
//!
//! Each target and the properties that it checks are in the `fuzz.rs` of its crate.
#![no_main]

use std::sync::OnceLock;

type Target = fn(&[u8]);

const CRATES: &[&[(&str, Target)]] = &[
    import::fuzz::TARGETS,
    key_document::fuzz::TARGETS,
    mesh_gossip::fuzz::TARGETS,
    mesh_identity::fuzz::TARGETS,
    node_agents::fuzz::TARGETS,
    node_base::fuzz::TARGETS,
    node_mesh::fuzz::TARGETS,
    node_trust::fuzz::TARGETS,
    proxy_acme::fuzz::TARGETS,
    proxy_client::fuzz::TARGETS,
    proxy_config::fuzz::TARGETS,
    proxy_dns::fuzz::TARGETS,
    proxy_filters::fuzz::TARGETS,
    http_head::fuzz::TARGETS,
    http2_proto::fuzz::TARGETS,
    proxy_http3::fuzz::TARGETS,
    proxy_inspect::fuzz::TARGETS,
    proxy_server::fuzz::TARGETS,
    proxy_trace::fuzz::TARGETS,
    proxy_wasm::fuzz::TARGETS,
    rpc::fuzz::TARGETS,
    service_local::fuzz::TARGETS,
    service_netns::fuzz::TARGETS,
    store_disk::fuzz::TARGETS,
    store_raft::fuzz::TARGETS,
    store_server::fuzz::TARGETS,
    tls::fuzz::TARGETS,
    xds_server::fuzz::TARGETS,
];

static SELECTED: OnceLock<Target> = OnceLock::new();

/// Returns the requested target. If there is none, prints all target names and exits.
fn choose() -> Target {
    let wanted = std::env::var("SKEIN_FUZZ").unwrap_or_default();
    let mut all = CRATES.iter().copied().flatten();
    if let Some((_, target)) = all.clone().find(|(name, _)| *name == wanted) {
        return *target;
    }
    all.by_ref().for_each(|(name, _)| println!("{name}"));
    std::process::exit(i32::from(!wanted.is_empty()));
}

libfuzzer_sys::fuzz_target!(
    init: {
        SELECTED.get_or_init(choose);
    },
    |bytes: &[u8]| SELECTED.get_or_init(choose)(bytes)
);
