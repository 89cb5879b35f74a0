//! Generates the server side of a service: its trait, and a dispatcher built on the `rpc` crate.
//!
//! tonic generates the client side.

use std::fmt::Write;

use prost_build::{Method, Service, ServiceGenerator};

/// Generates tonic's client and Skein's server for a service.
pub struct ClientAndServer {
    pub client: Box<dyn ServiceGenerator>,
}

impl ServiceGenerator for ClientAndServer {
    fn generate(&mut self, service: Service, text: &mut String) {
        server(&service, text);
        self.client.generate(service, text);
    }

    fn finalize(&mut self, text: &mut String) {
        self.client.finalize(text);
    }
}

/// Marks what needs the crate `rpc`. The rest is part of what `store-client` re-exports.
const SERVER_ONLY: &str = r#"#[cfg(feature = "server")]"#;

fn server(service: &Service, text: &mut String) {
    let name = &service.name;
    let full_name = format!("{}.{}", service.package, service.proto_name);
    let module = snake(name);
    let items: String = service.methods.iter().map(declaration).collect();
    let arms: String = service.methods.iter().map(arm).collect();
    let docs = docs(&service.comments.leading);
    let written = write!(
        text,
        r#"
/// Generated server implementations.
pub mod {module}_server {{
    #![allow(missing_docs)]
    use std::sync::Arc;
    {docs}
    pub trait {name}: Send + Sync + 'static {{
        {items}
    }}
    /// Dispatches the calls of the service to a [`{name}`].
    #[derive(Debug)]
    pub struct {name}Server<T> {{
        inner: Arc<T>,
        {SERVER_ONLY}
        limits: rpc::MessageLimits,
    }}
    impl<T> {name}Server<T> {{
        pub fn new(inner: T) -> Self {{
            Self::from_arc(Arc::new(inner))
        }}
        pub fn from_arc(inner: Arc<T>) -> Self {{
            Self {{ inner, {SERVER_ONLY} limits: rpc::MessageLimits::default() }}
        }}
        /// Overrides the default message size limits.
        {SERVER_ONLY}
        #[must_use]
        pub fn with_limits(self, limits: rpc::MessageLimits) -> Self {{
            Self {{ limits, ..self }}
        }}
    }}
    impl<T> Clone for {name}Server<T> {{
        fn clone(&self) -> Self {{
            Self {{ inner: Arc::clone(&self.inner), {SERVER_ONLY} limits: self.limits }}
        }}
    }}
    {SERVER_ONLY}
    impl<T: {name}> rpc::Service for {name}Server<T> {{
        const NAME: &'static str = "{full_name}";
        fn call(&self, call: rpc::Call) -> rpc::Answering {{
            let (inner, limits) = (Arc::clone(&self.inner), self.limits);
            match rpc::method(&call) {{
                {arms}
                _ => rpc::no_such_method(&call),
            }}
        }}
    }}
}}
"#
    );
    written.expect("writing to a String cannot fail");
}

/// Declares a trait method, and its stream type if the response is a stream.
fn declaration(method: &Method) -> String {
    let Method {
        name, proto_name, ..
    } = method;
    let docs = docs(&method.comments.leading);
    let (input, output) = (nested(&method.input_type), nested(&method.output_type));
    let input = if method.client_streaming {
        format!("tonic::Streaming<{input}>")
    } else {
        input
    };
    let (stream, output) = if method.server_streaming {
        let stream = format!(
            "/// The response stream of [`Self::{name}`].\n\
             type {proto_name}Stream: tonic::codegen::tokio_stream::Stream<\
             Item = Result<{output}, tonic::Status>> + Send + 'static;\n"
        );
        (stream, format!("Self::{proto_name}Stream"))
    } else {
        (String::new(), output)
    };
    format!(
        "{stream}{docs}\nfn {name}(&self, request: tonic::Request<{input}>) \
         -> impl Future<Output = Result<tonic::Response<{output}>, tonic::Status>> + Send;\n"
    )
}

/// Generates the match arm that dispatches a method.
fn arm(method: &Method) -> String {
    let kind = match (method.client_streaming, method.server_streaming) {
        (false, false) => "unary",
        (false, true) => "answers_stream",
        (true, false) => "asks_stream",
        (true, true) => "both_stream",
    };
    let Method {
        name, proto_name, ..
    } = method;
    format!(
        "\"{proto_name}\" => rpc::{kind}(call, limits, move |request| async move {{ \
         inner.{name}(request).await }}),\n"
    )
}

/// Qualifies a message type for use inside the server module.
fn nested(rust_type: &str) -> String {
    format!("super::{rust_type}")
}

fn docs(comment: &[String]) -> String {
    let lines = comment.iter().flat_map(|block| block.lines());
    lines.map(|line| format!("///{line}\n")).collect()
}

fn snake(name: &str) -> String {
    let mut snake = String::new();
    for character in name.chars() {
        if character.is_uppercase() && !snake.is_empty() && !snake.ends_with(char::is_uppercase) {
            snake.push('_');
        }
        snake.push(character);
    }
    snake.to_lowercase()
}
