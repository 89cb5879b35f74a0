//! The generated messages, clients and servers that release 0.4 added.

mod forward {
    use std::hash::Hash;

    use bytes::Bytes;
    use control_api::forward::*;

    messages! {
        Target [Eq, Hash] { service: String, port: u32 }
        CheckResponse [Copy, Eq, Hash] {}
        OpenRequest [Eq, Hash] { target: Option<Target>, data: Bytes }
        OpenResponse [Eq, Hash] { data: Bytes }
    }

    service! {
        forwarding_client::ForwardingClient, forwarding_server::{Forwarding, ForwardingServer};
        check(Target) -> CheckResponse;
        open([OpenRequest]) -> [OpenResponse] as OpenStream;
    }
}

mod report {
    use std::hash::Hash;

    use control_api::report::*;

    messages! {
        RestartRequest [Eq, Hash] { service: String, node: String, holder: String, restarts: u32,
            force: bool, retry: bool }
        RestartResponse [Copy, Eq, Hash] { repeated: bool }
    }

    service! {
        holders_client::HoldersClient, holders_server::{Holders, HoldersServer};
        restart(RestartRequest) -> RestartResponse;
    }
}
