//! Macros that turn a list of generated items into code that uses each of them as a caller can.

/// Requires that types implement traits.
macro_rules! implements {
    ($($type:ty),+: $($bounds:tt)+) => {
        const _: () = {
            const fn check<T: $($bounds)+>() {}
            $(check::<$type>();)+
        };
    };
}

/// Builds each message with a struct literal that names every field, so a new field is an error.
/// `=> TYPE` is the result of a field's getter, and the name after it is the setter.
macro_rules! messages {
    ($($($name:ident)::+ $([$($bound:path),+])? {
        $($field:ident: $type:ty $(=> $value:ty $(| $setter:ident)?)?),*
    })*) => {$(
        const _: () = {
            type Message = $($name)::+;
            implements!(Message: prost::Message + Clone + Default + PartialEq + std::fmt::Debug);
            $($(implements!(Message: $bound);)+)?
            #[allow(unused_mut)]
            fn rebuild(mut message: Message) -> Message {
                $($(
                    let _value: $value = message.$field();
                    $(message.$setter(_value);)?
                )?)*
                let Message { $($field),* } = message;
                Message { $($field: std::convert::identity::<$type>($field)),* }
            }
        };
    )*};
}

/// Matches each enumeration exhaustively, unless it ends with `; _`, and checks its numbers.
macro_rules! enumerations {
    ($($type:path { $($variant:ident = $number:literal),+ $(; $others:pat)? })*) => {$(
        const _: () = {
            type Enum = $type;
            implements!(Enum: Copy + Default + Ord + std::hash::Hash + std::fmt::Debug + TryFrom<i32>);
            $(assert!(Enum::$variant as i32 == $number);)+
            #[allow(unreachable_patterns)]
            fn convert(value: Enum) -> (Option<Enum>, bool) {
                match value {
                    $(Enum::$variant => {})+
                    $($others => {})?
                }
                (Enum::from_str_name(value.as_str_name()), Enum::is_valid(value.into()))
            }
        };
    )*};
}

/// Matches each `oneof` exhaustively.
macro_rules! oneofs {
    ($($type:path { $($variant:ident($content:ty)),+ })*) => {$(
        const _: () = {
            type Oneof = $type;
            implements!(Oneof: Clone + PartialEq + std::fmt::Debug);
            fn rebuild(value: Oneof) -> Oneof {
                match value {
                    $(Oneof::$variant(it) => Oneof::$variant(std::convert::identity::<$content>(it)),)+
                }
            }
        };
    )*};
}

/// The type of a received message. Brackets mark a stream.
macro_rules! received {
    ([$message:ty]) => { tonic::Streaming<$message> };
    ($message:ty) => { $message };
}

/// The argument of a generated client's method.
macro_rules! sent {
    ([$message:ty], $request:expr) => {{
        use tonic::codegen::tokio_stream::StreamExt;
        $request.into_inner().map_while(Result::ok)
    }};
    ($message:ty, $request:expr) => {
        $request
    };
}

/// Implements a service's trait by forwarding every method to the service's client.
macro_rules! service {
    (
        $client_module:ident::$client:ident, $module:ident::{$service:ident, $server:ident};
        $($method:ident($request:tt) -> $response:tt $(as $stream:ident)?;)+
    ) => {
        const _: () = {
            use $client_module::$client as Client;
            use $module::$server as Server;

            struct Forwarder(Client<store_client::CallChannel>);

            impl $module::$service for Forwarder {$(
                $(type $stream = received!($response);)?
                async fn $method(
                    &self,
                    request: tonic::Request<received!($request)>,
                ) -> Result<tonic::Response<received!($response)>, tonic::Status> {
                    self.0.clone().$method(sent!($request, request)).await
                }
            )+}

            fn serve(owned: Forwarder, shared: std::sync::Arc<Forwarder>) -> rpc::Services {
                let limits = rpc::MessageLimits { request: 1, answer: 1 };
                let services = rpc::Services::default().with(Server::from_arc(shared));
                services.with(Server::new(owned).with_limits(limits))
            }

            async fn connect(channel: tonic::transport::Channel, uri: tonic::transport::Uri) {
                type Connected = Client<tonic::transport::Channel>;
                let _: Result<Connected, _> = Client::connect(uri.to_string()).await;
                let _ = Client::with_origin(channel.clone(), uri);
                let _ = Client::with_interceptor(channel.clone(), Ok);
                let _ = Client::new(channel).max_decoding_message_size(1).max_encoding_message_size(1);
                let _ = [Connected::send_compressed, Connected::accept_compressed];
            }
        };
    };
}
