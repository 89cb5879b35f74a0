//! The methods that the `grpc_server_*` metrics count: those of etcd's API.

use prost_reflect::{DescriptorPool, ServiceDescriptor};
use rpc::{CallMetrics, MethodInfo};

/// The packages of etcd's client services.
const PACKAGES: [&str; 3] = ["etcdserverpb", "v3electionpb", "v3lockpb"];

/// Counters for every method, at zero.
pub(crate) fn call_metrics() -> CallMetrics {
    let pool = DescriptorPool::decode(store_api::DESCRIPTORS)
        .expect("the generated descriptors are valid");
    let services = pool.services();
    let services = services.filter(|service| PACKAGES.contains(&service.package_name()));
    let overload = store_api::errors::too_many_requests();
    CallMetrics::new(services.flat_map(|service| methods(&service)), &overload)
}

fn methods(service: &ServiceDescriptor) -> Vec<MethodInfo> {
    let methods = service.methods().map(|method| MethodInfo {
        service: service.full_name().to_owned(),
        name: method.name().to_owned(),
        client_streams: method.is_client_streaming(),
        server_streams: method.is_server_streaming(),
    });
    methods.collect()
}
