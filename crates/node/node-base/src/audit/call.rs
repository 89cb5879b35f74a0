//! Records the calls of the client port, from outside its guards and its JSON gateway.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rpc::{Answering, Call, CallObserver, CommonName, Handler, Observer, Revoked};
use serde_json::{Value, json};
use store_api::errors;
use store_api::verdict::{Proposed, reason_code};
use store_server::{Callers, MethodFlag, MethodPolicy, Operation, split_path};
use tls::ClientIdentity;
use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};
use tonic::{Code, Status};

use super::entry::{Entry, Outcome, Who, text};
use super::log::AuditLog;
use super::methods;
use super::queue::Kind;

/// Wraps `handler`, unless the log is disabled.
pub fn record_calls(log: &AuditLog, handler: Arc<dyn Handler>) -> Arc<dyn Handler> {
    match log.is_enabled() {
        true => Arc::new(Audited {
            log: log.clone(),
            handler,
        }),
        false => handler,
    }
}

struct Audited {
    log: AuditLog,
    handler: Arc<dyn Handler>,
}

struct CallRecord {
    log: AuditLog,
    source: Option<SocketAddr>,
    action: String,
    policy: Option<MethodPolicy>,
    /// The path of a request that names no method.
    page: Option<String>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    who: Who,
    request: Option<Bytes>,
    rejection: Option<Status>,
    is_finished: bool,
}

/// Finishes the record of a call that is dropped before its response.
struct InFlight(Arc<CallRecord>);

impl Handler for Audited {
    fn handle(&self, mut call: Call) -> Answering {
        let in_flight = InFlight(Arc::new(CallRecord::new(self.log.clone(), &call)));
        call.extensions_mut()
            .insert::<Observer>(in_flight.0.clone());
        let responding = self.handler.handle(call);
        Box::pin(async move {
            let response = responding.await;
            in_flight.0.finish(error_of(&response), None);
            response
        })
    }

    fn revoked(&self, client: &ClientIdentity) -> Option<Revoked> {
        self.handler.revoked(client)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.finish(Some(Status::cancelled("")), None);
    }
}

impl CallRecord {
    fn new(log: AuditLog, call: &Call) -> Self {
        let path = call.uri().path();
        let operation = Operation::of(call);
        let (service, name) = match operation {
            Operation::Method { path } => split_path(path),
            Operation::PublicPage | Operation::MetricsPage => ("", ""),
        };
        let (action, page) = match service.rsplit_once('.') {
            Some((_, service)) => (text(format!("{service}/{name}")), None),
            None => (text(call.method().as_str()), Some(text(path))),
        };
        let name = call.extensions().get::<CommonName>();
        let who = Who::new(rpc::peer(call.extensions()), name.map(|name| &*name.0));
        Self {
            log,
            source: rpc::client_address(),
            action,
            policy: operation.policy(),
            page,
            state: Mutex::new(State {
                who,
                ..State::default()
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Writes the call's line if it needs one. Only the first result counts.
    fn finish(&self, error: Option<Status>, response: Option<&dyn Any>) {
        let mut state = self.lock();
        if std::mem::replace(&mut state.is_finished, true) {
            return;
        }
        let (request, rejection) = (state.request.take(), state.rejection.take());
        drop(state);
        let has_run = request.is_some() && rejection.is_none();
        let error = rejection.or(error);
        let outcome = match &error {
            None => Outcome::Ok,
            Some(status) if status.code() == Code::Unimplemented => return,
            Some(status) if is_denial(status) => Outcome::Denied,
            Some(status) if has_run && is_indefinite(status) => Outcome::Unknown,
            Some(_) => Outcome::Failed,
        };
        // A join that is refused, as for its name, ends at this check.
        let is_refused_join = self.action == "Enrollment/Check"
            && error
                .as_ref()
                .is_some_and(|it| it.code() != Code::Unavailable);
        let is_routine = self.page.is_some()
            || self.policy.is_some_and(|it| it.has(MethodFlag::Routine))
            || (request.as_ref()).is_some_and(|it| methods::is_read(&self.action, it))
            || response.is_some_and(methods::is_repetition);
        if is_routine && outcome != Outcome::Denied && !is_refused_join {
            return;
        }
        let target = match &self.page {
            Some(path) => json!({ "port": "client", "path": path }),
            None => methods::describe(&self.action, request, response),
        };
        self.write(target, outcome, error.as_ref());
    }

    fn write(&self, target: Value, outcome: Outcome, error: Option<&Status>) {
        // Any client can start these calls, and then disconnect.
        let is_open = self.policy.is_some_and(|it| it.callers == Callers::Anyone);
        let kind = match outcome {
            Outcome::Ok => Kind::Change,
            Outcome::Unknown if !is_open => Kind::Change,
            _ => Kind::Attempt,
        };
        let entry = Entry {
            who: self.lock().who.clone(),
            source: self.source,
            action: self.action.clone(),
            target,
            outcome,
            code: error.map(|status| format!("{:?}", status.code())),
            reason: error.and_then(reason).map(text),
        };
        self.log.push(kind, entry);
    }
}

impl CallObserver for CallRecord {
    fn identity(&self, name: &str) {
        self.lock().who.name = Some(text(name));
    }

    fn user(&self, name: &str) {
        self.lock().who.user = Some(text(name));
    }

    fn rejected(&self, status: &Status) -> bool {
        self.lock().rejection = Some(status.clone());
        methods::is_in_request(&self.action)
    }

    fn request(&self, encoded: &Bytes) {
        self.lock().request = Some(encoded.clone());
    }

    fn response(&self, message: &dyn Any) {
        self.finish(methods::refusal_in(message), Some(message));
    }

    fn stream_error(&self, status: &Status, subject: Option<&dyn Any>) {
        if is_denial(status) {
            // The gateway may go on to return the same error as the call's result.
            self.lock().is_finished = true;
            let target = methods::describe(&self.action, None, subject);
            self.write(target, Outcome::Denied, Some(status));
        }
    }
}

fn error_of(response: &Response<Body>) -> Option<Status> {
    let status = response.extensions().get::<Status>().cloned();
    let status = status.or_else(|| Status::from_header_map(response.headers()));
    status.or_else(|| match response.status() {
        StatusCode::OK => None,
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Some(Status::unimplemented("")),
        _ => Some(Status::unavailable("")),
    })
}

fn is_denial(status: &Status) -> bool {
    // etcd reports a wrong password and missing credentials as invalid arguments.
    let is_same = |other: Status| other.message() == status.message();
    matches!(
        status.code(),
        Code::PermissionDenied | Code::Unauthenticated
    ) || is_same(errors::auth_failed())
        || is_same(errors::user_empty())
}

/// Whether a call that failed with `status` may have taken effect.
fn is_indefinite(status: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
    match Proposed::of(status) {
        Some(proposed) => proposed == Proposed::Unknown,
        None => {
            [Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown].contains(&status.code())
        }
    }
}

/// Only fixed texts: other messages may quote a value.
fn reason(status: &Status) -> Option<&str> {
    let code = Some(reason_code(status)).filter(|it| !it.is_empty());
    code.or_else(|| errors::cause(status.message()))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use rpc::MessageLimits;
    use store_api::etcdserverpb::PutRequest;

    use super::*;

    /// Never responds to `Put`, and succeeds otherwise.
    struct Methods;

    impl Handler for Methods {
        fn handle(&self, call: Call) -> Answering {
            let stalls = rpc::method(&call) == "Put";
            let method = move |_: tonic::Request<PutRequest>| async move {
                if stalls {
                    std::future::pending::<()>().await;
                }
                Ok(tonic::Response::new(()))
            };
            rpc::unary(call, MessageLimits::default(), method)
        }
    }

    /// The lines of a call that is polled once and then dropped.
    fn lines_of(path: &str) -> Vec<Value> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = AuditLog::start(Some(file.path()), "n1").unwrap();
        let put_k_v = "\0\0\0\0\x06\x0a\x01k\x12\x01v".to_owned();
        let mut call = Call::new(Body::new(put_k_v));
        *call.uri_mut() = path.parse().unwrap();
        record_calls(&log, Arc::new(Methods))
            .handle(call)
            .now_or_never();
        log.close();
        let written = std::fs::read_to_string(file.path()).unwrap();
        let lines = written.lines().filter(|line| !line.contains("Skein/"));
        let lines = lines.map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines
            .map(|it| json!([it["action"], it["target"], it["outcome"]]))
            .collect()
    }

    #[test]
    fn an_abandoned_write_has_one_line_with_an_unknown_outcome() {
        let expected = json!(["KV/Put", { "key": "k" }, "unknown"]);
        assert_eq!(lines_of("/etcdserverpb.KV/Put"), [expected]);
    }

    #[test]
    fn a_commit_is_recorded_without_its_values() {
        let write_k_v = Bytes::from_static(b"\x0a\x06\x0a\x01k\x12\x01v");
        let target = methods::describe("Keys/Commit", Some(write_k_v), None);
        assert_eq!(target, json!({ "operations": [{ "put": { "key": "k" } }] }));
        assert!(lines_of("/keyspb.Keys/History").is_empty());
        assert!(lines_of("/keyspb.Previews/Check").is_empty());
    }

    #[test]
    fn an_agents_subscription_is_routine_in_both_forms() {
        assert!(lines_of("/skein.agent.v1.Feed/Subscribe").is_empty());
        assert!(lines_of("/skein.agent.v1.SelectiveFeed/Follow").is_empty());
    }

    #[test]
    fn a_new_method_is_recorded_without_its_fields() {
        assert_eq!(lines_of("/a.New/Method"), [json!(["New/Method", {}, "ok"])]);
        assert!(lines_of("/etcdserverpb.KV/Range").is_empty());
    }
}
