//! Generates the descriptors with which `xds-resources` encodes Envoy's messages.
//!
//! They come from the `.proto` files of the `envoy-types` dependency, and are pruned to the messages
//! that [`FILES`] define or use, without comments or options.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;

use prost::Message;
use protox::prost_reflect::prost_types::{DescriptorProto, FileDescriptorSet};

/// The files, below `envoy/`, with the resources and with the types that appear in an `Any`.
const FILES: &[&str] = &[
    // First, because protox would resolve its `common.…` to a package that later files define.
    "extensions/filters/http/local_ratelimit/v3/local_rate_limit",
    "config/cluster/v3/cluster",
    "config/endpoint/v3/endpoint",
    "config/listener/v3/listener",
    "config/route/v3/route",
    "config/route/v3/route_components",
    "config/trace/v3/opentelemetry",
    "config/trace/v3/zipkin",
    "extensions/access_loggers/file/v3/file",
    "extensions/access_loggers/stream/v3/stream",
    "extensions/compression/brotli/compressor/v3/brotli",
    "extensions/compression/gzip/compressor/v3/gzip",
    "extensions/compression/zstd/compressor/v3/zstd",
    "extensions/filters/http/basic_auth/v3/basic_auth",
    "extensions/filters/http/buffer/v3/buffer",
    "extensions/filters/http/compressor/v3/compressor",
    "extensions/filters/http/cors/v3/cors",
    "extensions/filters/http/ext_authz/v3/ext_authz",
    "extensions/filters/http/fault/v3/fault",
    "extensions/filters/http/grpc_web/v3/grpc_web",
    "extensions/filters/http/header_mutation/v3/header_mutation",
    "extensions/filters/http/jwt_authn/v3/config",
    "extensions/filters/http/rbac/v3/rbac",
    "extensions/filters/http/router/v3/router",
    "extensions/filters/listener/proxy_protocol/v3/proxy_protocol",
    "extensions/filters/listener/tls_inspector/v3/tls_inspector",
    "extensions/filters/network/http_connection_manager/v3/http_connection_manager",
    "extensions/filters/network/rbac/v3/rbac",
    "extensions/filters/network/tcp_proxy/v3/tcp_proxy",
    "extensions/filters/udp/udp_proxy/v3/route",
    "extensions/filters/udp/udp_proxy/v3/udp_proxy",
    "extensions/http/early_header_mutation/header_mutation/v3/header_mutation",
    "extensions/http/original_ip_detection/xff/v3/xff",
    "extensions/retry/host/previous_hosts/v3/previous_hosts",
    "extensions/transport_sockets/proxy_protocol/v3/upstream_proxy_protocol",
    "extensions/transport_sockets/raw_buffer/v3/raw_buffer",
    "extensions/transport_sockets/tls/v3/secret",
    "extensions/transport_sockets/tls/v3/tls",
    "extensions/upstreams/http/v3/http_protocol_options",
];

/// The directories of `envoy-types/proto` that imports are relative to.
const INCLUDES: &[&str] = &[
    "data-plane-api",
    "xds",
    "protoc-gen-validate",
    "googleapis",
    "cel-spec/proto",
    "opentelemetry-proto",
    "client_model",
];

/// Returns the generated files by name.
pub fn generate(workspace: &Path) -> Result<BTreeMap<String, Vec<u8>>, Box<dyn Error>> {
    let protos = envoy_types(workspace)?.join("proto");
    let path = |file: &&str| format!("envoy/{file}.proto");
    let roots: Vec<_> = FILES.iter().map(path).collect();
    let mut set = protox::compile(&roots, INCLUDES.iter().map(|name| protos.join(name)))?;
    let used = used_types(&set, &roots);
    for file in &mut set.file {
        let package = file.package().to_owned();
        let is_used = |name: &str| used.contains(&format!(".{package}.{name}"));
        file.message_type.retain(|message| is_used(message.name()));
        file.enum_type.retain(|values| is_used(values.name()));
        file.message_type.iter_mut().for_each(strip);
        for values in &mut file.enum_type {
            values.value.iter_mut().for_each(|it| it.options = None);
        }
        file.service.clear();
        file.extension.clear();
        file.public_dependency.clear();
        file.options = None;
        file.source_code_info = None;
    }
    set.file
        .retain(|file| !file.message_type.is_empty() || !file.enum_type.is_empty());
    let kept: BTreeSet<_> = set.file.iter().map(|file| file.name().to_owned()).collect();
    for file in &mut set.file {
        file.dependency.retain(|name| kept.contains(name));
    }
    Ok([("descriptors.bin".to_owned(), set.encode_to_vec())].into())
}

/// The directory of the version of `envoy-types` that the workspace uses.
fn envoy_types(workspace: &Path) -> Result<PathBuf, Box<dyn Error>> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--locked"])
        .arg("--filter-platform=host-tuple")
        .current_dir(workspace)
        .output()?;
    let metadata = String::from_utf8(output.stdout)?;
    let manifests = metadata.split(r#""manifest_path":""#).skip(1);
    let mut directories = manifests.filter_map(|rest| rest.split_once("/Cargo.toml"));
    let found = directories.find(|(directory, _)| directory.contains("/envoy-types-"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    let (directory, _) = found.ok_or(format!("cargo metadata lists no envoy-types: {stderr}"))?;
    Ok(directory.into())
}

/// The full names of the top-level types that the messages of `roots` need, including themselves.
fn used_types(set: &FileDescriptorSet, roots: &[String]) -> BTreeSet<String> {
    let mut messages = BTreeMap::new();
    let mut pending = Vec::new();
    for file in &set.file {
        for message in &file.message_type {
            let name = format!(".{}.{}", file.package(), message.name());
            if roots.iter().any(|root| root == file.name()) {
                pending.push(name.clone());
            }
            messages.insert(name, message);
        }
    }
    let mut used = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if !used.insert(name.clone()) {
            continue;
        }
        match messages.get(&name) {
            Some(message) => field_types(message, &mut pending),
            // A nested type needs the message around it.
            None => pending.extend(name.rsplit_once('.').map(|(outer, _)| outer.to_owned())),
        }
    }
    used
}

fn field_types(message: &DescriptorProto, types: &mut Vec<String>) {
    types.extend(message.field.iter().filter_map(|it| it.type_name.clone()));
    for nested in &message.nested_type {
        field_types(nested, types);
    }
}

fn strip(message: &mut DescriptorProto) {
    message.options.take_if(|options| !options.map_entry());
    message.reserved_name.clear();
    message.reserved_range.clear();
    for field in &mut message.field {
        field.options = None;
    }
    for oneof in &mut message.oneof_decl {
        oneof.options = None;
    }
    message.nested_type.iter_mut().for_each(strip);
}
