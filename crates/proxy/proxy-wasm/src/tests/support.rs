//! Builds plugins from text, and runs requests through them.

use std::fmt::Write as _;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use http::{Method, StatusCode};
use http_head::HeaderList;
use proxy_config::filter::wasm::Wasm;
use proxy_config::filter::{FilterId, FilterKind};
use proxy_filters::testing::{self, TestRequest, resolve};
use proxy_filters::{
    BodyChunk, BodyFilter, Filter, FilterFactory, MetricValue, NodeContext, Reply, Response,
    WorkerContext,
};
use sha2::{Digest as _, Sha256};
use tokio::task::LocalSet;

use crate::{Host, ModuleSource};

/// Each imported function, and its number of parameters.
const IMPORTS: [(&str, usize); 23] = [
    ("log", 3),
    ("get_header_map_value", 5),
    ("add_header_map_value", 5),
    ("replace_header_map_value", 5),
    ("remove_header_map_value", 3),
    ("get_header_map_pairs", 3),
    ("set_header_map_pairs", 3),
    ("get_buffer_bytes", 5),
    ("set_buffer_bytes", 5),
    ("get_property", 4),
    ("set_property", 4),
    ("send_local_response", 8),
    ("continue_stream", 1),
    ("set_effective_context", 1),
    ("set_tick_period_milliseconds", 1),
    ("http_call", 10),
    ("get_shared_data", 5),
    ("set_shared_data", 5),
    ("register_shared_queue", 3),
    ("enqueue_shared_queue", 3),
    ("dequeue_shared_queue", 3),
    ("define_metric", 4),
    ("done", 0),
];

/// Host functions return an address at 0 and a length at 4.
const PRELUDE: &str = r#"
    (memory (export "memory") 2)
    (func (export "proxy_abi_version_0_2_1"))
    (global $heap (mut i32) (i32.const 32768))
    (func (export "malloc") (param $size i32) (result i32)
        (global.get $heap)
        (global.set $heap (i32.add (global.get $heap) (local.get $size))))
    (func $result (result i32 i32) (i32.load (i32.const 0)) (i32.load (i32.const 4)))
    (func $digit (param i32) (result i32 i32)
        (i32.store8 (i32.const 16) (i32.add (i32.const 48) (local.get 0)))
        (i32.const 16) (i32.const 1))
    (func $header (param i32 i32 i32) (result i32 i32)
        (i64.store (i32.const 0) (i64.const 0))
        (drop (call $get_header_map_value (local.get 0) (local.get 1) (local.get 2) #0 #4))
        (call $result))
    (func $has (param i32 i32) (result i32)
        (i32.eqz (call $get_header_map_value #0 (local.get 0) (local.get 1) #0 #4)))
    (func $set (param i32 i32 i32 i32 i32)
        (drop (call $replace_header_map_value
            (local.get 0) (local.get 1) (local.get 2) (local.get 3) (local.get 4))))
    (func $reply (param i32 i32 i32)
        (drop (call $send_local_response
            (local.get 0) 'why' (local.get 1) (local.get 2) #0 #0 #-1)))
"#;

/// Assembles a plugin. `#7` stands for `(i32.const 7)`, `'text'` for the address and the length of
/// that text, and `(on tick …` for the start of the export `proxy_on_tick`.
pub(super) fn plugin(functions: &str) -> Vec<u8> {
    plugin_with_imports("", functions)
}

pub(super) fn plugin_with_imports(imports: &str, functions: &str) -> Vec<u8> {
    let mut text = format!("(module {imports}");
    for (name, count) in IMPORTS {
        let signature = format!("(param {}) (result i32)", "i32 ".repeat(count));
        write!(
            text,
            r#"(import "env" "proxy_{name}" (func ${name} {signature}))"#
        )
        .unwrap();
    }
    let (mut data, mut address) = (String::new(), 1024);
    for (index, part) in format!("{PRELUDE}{functions}").split('\'').enumerate() {
        if index % 2 == 0 {
            text += &expand(part);
            continue;
        }
        write!(text, "(i32.const {address}) (i32.const {})", part.len()).unwrap();
        let escaped: String = part.bytes().map(|byte| format!("\\{byte:02x}")).collect();
        write!(data, r#"(data (i32.const {address}) "{escaped}")"#).unwrap();
        address += part.len();
    }
    wat::parse_str(format!("{text}{data})")).unwrap()
}

fn expand(code: &str) -> String {
    let mut parts = code.split('#');
    let mut text = parts.next().unwrap().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit() || c == '-');
        write!(
            text,
            "(i32.const {}){rest}",
            &part[..part.len() - rest.len()]
        )
        .unwrap();
    }
    for callback in crate::abi::Callback::ALL {
        let name = callback.name();
        let parameters = "i32 ".repeat(callback.parameters());
        let result = callback.default_result().map_or("", |_| "i32");
        let start = format!(r#"(func (export "{name}") (param {parameters}) (result {result})"#);
        let short = name.trim_start_matches("proxy_on_");
        text = text.replace(&format!("(on {short} "), &start);
        text = text.replace(&format!("(on {short}\n"), &start);
    }
    text
}

/// A header map as a text for [`plugin`].
pub(super) fn map(pairs: &[(&str, &str)]) -> String {
    let mut bytes = Vec::new();
    let pairs = pairs
        .iter()
        .map(|(name, value)| (name.as_bytes(), value.as_bytes()));
    crate::abi::pairs::encode(pairs, &mut bytes);
    format!("'{}'", String::from_utf8(bytes).unwrap())
}

pub(super) struct OneModule(pub(super) Vec<u8>);

impl ModuleSource for OneModule {
    fn load(&self, _: &str) -> io::Result<Vec<u8>> {
        Ok(self.0.clone())
    }
}

/// Compiles a `wasm` filter for `module` with further `fields`.
pub(super) fn compile(module: &[u8], fields: &str) -> (Arc<FilterId>, Arc<Wasm>) {
    let digest = data_encoding::HEXLOWER.encode(&Sha256::digest(module));
    let resources = format!(
        "{{ kind: Plugin, name: test, sha256: '{digest}', size: 1KiB }}\n---\n\
         {{ kind: Cluster, name: auth, endpoints: ['127.0.0.1:9'] }}"
    );
    let entry = format!("wasm: {{ plugin: test, {fields} }}");
    let config = testing::compile_filter(&entry, &resources);
    let FilterKind::Wasm(settings) = &config.kind else {
        panic!("not a wasm filter");
    };
    (config.id.clone(), settings.clone())
}

/// Runs a test on a worker.
pub(super) fn on_worker(test: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().build().unwrap();
    let test = async { tokio::time::timeout(Duration::from_secs(60), test).await };
    LocalSet::new().block_on(&runtime, test).unwrap();
}

pub(super) async fn eventually(is_met: impl AsyncFnMut() -> bool) {
    testkit::Wait::LONG.until("the plugin", is_met).await;
}

/// A filter on one worker.
pub(super) struct Running {
    pub(super) factory: Arc<dyn FilterFactory>,
    pub(super) filter: Rc<dyn Filter>,
}

impl Running {
    pub(super) fn start(functions: &str, fields: &str) -> Self {
        Self::start_on(
            &testing::worker_without_clusters(),
            plugin(functions),
            fields,
        )
    }

    pub(super) fn start_on(worker: &WorkerContext, module: Vec<u8>, fields: &str) -> Self {
        let (id, settings) = compile(&module, fields);
        let host = Host::new(Arc::new(OneModule(module)));
        let factory = host.start(&id, &settings, &NodeContext::default()).unwrap();
        let filter = factory.clone().for_worker(worker);
        Self { factory, filter }
    }

    /// A request that has not been passed to the filter yet.
    pub(super) fn request(&self, headers: &[(&str, &str)]) -> Exchange {
        let mut request = TestRequest::new(Method::POST, "/path?q=1", headers);
        let length = request.headers.get("content-length");
        request.body_length = length.map(|it| it.to_str().unwrap().parse().unwrap());
        Exchange {
            filter: self.filter.for_request().unwrap(),
            request,
            reply: None,
        }
    }

    pub(super) async fn send(&self, headers: &[(&str, &str)]) -> Exchange {
        self.request(headers).send().await
    }

    pub(super) fn count(&self, series: &str) -> u64 {
        match testing::metrics(&*self.factory).get(series) {
            Some(MetricValue::Counter(count)) => *count,
            other => panic!("{series} is {other:?}"),
        }
    }
}

/// One request in the filter.
pub(super) struct Exchange {
    pub(super) filter: Rc<dyn Filter>,
    pub(super) request: TestRequest,
    pub(super) reply: Option<Box<Reply>>,
}

impl Exchange {
    pub(super) async fn send(mut self) -> Self {
        self.reply = resolve(self.filter.on_request(&mut self.request)).await;
        self
    }

    /// A header of the request, which must have continued.
    pub(super) fn header(&self, name: &str) -> &str {
        assert!(self.reply.is_none(), "{:?}", self.reply);
        &self.request.headers[name]
    }

    /// The status and the rule of the reply.
    pub(super) fn rejection(&self) -> (u16, &str) {
        let reply = self.reply.as_ref().expect("a reply");
        (reply.status.as_u16(), &reply.rule)
    }

    /// Passes an upstream's 200 through the filter.
    pub(super) async fn respond(&self) -> Result<(StatusCode, HeaderList), Box<Reply>> {
        let mut headers = HeaderList::new();
        let mut response = Response {
            status: StatusCode::OK,
            headers: &mut headers,
            endpoint: Some("127.0.0.1:9"),
            has_body: false,
        };
        let reply = resolve(self.filter.on_response(&self.request, &mut response)).await;
        match reply {
            Some(reply) => Err(reply),
            None => Ok((response.status, headers)),
        }
    }

    pub(super) fn body(&self) -> Box<dyn BodyFilter> {
        self.filter.request_body(&self.request).unwrap()
    }
}

pub(super) fn chunk(data: &str, is_last: bool) -> BodyChunk {
    BodyChunk {
        data: data.to_owned().into(),
        is_last,
        trailers: None,
    }
}

/// The output for a chunk that the filter does not hold up, or the status of its reply.
pub(super) fn pass(body: &mut dyn BodyFilter, data: &str, is_last: bool) -> Result<String, u16> {
    let mut chunk = chunk(data, is_last);
    match body.poll_chunk(&mut Context::from_waker(Waker::noop()), &mut chunk) {
        Poll::Ready(Ok(())) => Ok(String::from_utf8(chunk.data.into()).unwrap()),
        Poll::Ready(Err(reply)) => Err(reply.status.as_u16()),
        Poll::Pending => panic!("the chunk is held up"),
    }
}
