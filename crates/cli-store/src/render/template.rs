//! Evaluates a template.
//!
//! minijinja is synchronous, and a template may compute the names that it reads. So it runs on a
//! thread of its own, whose functions send their reads to the command's task.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use cli_base::error::CommandError;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Rest, Serde};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, UndefinedBehavior, Value};
use store_api::errors;
use tokio::sync::{mpsc, oneshot};

use super::inputs::{Inputs, Source};

const TEMPLATE_BYTES_MAX: usize = 4 << 20;
const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// Bounds the time and memory of a render: a step is one instruction, or 64 bytes of data.
const STEPS_MAX: u64 = 5_000_000;
/// Deeply nested expressions and values are processed recursively. Unused pages cost no memory.
const STACK_BYTES: usize = 256 << 20;
/// How often a render starts again because a compaction or a failover took its revision away.
const RESTARTS_MAX: usize = 3;
const BOM: char = '\u{feff}';

/// A template without syntax errors.
pub(super) struct Template {
    name: String,
    environment: Environment<'static>,
}

/// A read by a template function.
struct Request {
    source: Source,
    response: oneshot::Sender<Result<Value, CommandError>>,
}

impl Template {
    pub(super) fn load(path: &Path) -> Result<Self, CommandError> {
        let name = path.display().to_string();
        let text = read_text(path).map_err(|error| {
            let message = format!("failed to read the template {name}: {error}");
            match error.kind() {
                io::ErrorKind::NotFound => CommandError::not_found(message),
                _ => CommandError::failed(message),
            }
        })?;
        let mut environment = Environment::new();
        let syntax = SyntaxConfig::builder().keep_trailing_newline(true).build();
        environment.set_syntax(syntax.expect("the default delimiters are valid"));
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_fuel(Some(STEPS_MAX));
        environment.add_filter("fromjson", from_json);
        environment.add_function("fail", |message: String| -> Result<Value, Error> {
            Err(abort(CommandError::failed(message)))
        });
        let added = environment.add_template_owned(name.clone(), text);
        added.map_err(|error| located(&name, &error))?;
        Ok(Self { name, environment })
    }

    /// Renders the current state. Afterwards `inputs` holds what was read, even after an error.
    pub(super) async fn render(&self, inputs: &mut Inputs<'_>) -> Result<String, CommandError> {
        let lost = [errors::compacted(), errors::future_revision()];
        for _ in 0..RESTARTS_MAX {
            match self.attempt(inputs).await {
                Err(error) if lost.iter().any(|it| error.message.ends_with(it.message())) => {}
                result => return result,
            }
        }
        self.attempt(inputs).await
    }

    async fn attempt(&self, inputs: &mut Inputs<'_>) -> Result<String, CommandError> {
        inputs.clear();
        let (sender, mut requests) = mpsc::channel(1);
        let (name, mut environment) = (self.name.clone(), self.environment.clone());
        add_functions(&mut environment, sender);
        let failed = |cause: &str| CommandError::failed(format!("{}: {cause}", self.name));
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || environment.get_template(&name)?.render(()))
            .map_err(|error| failed(&format!("failed to start a thread: {error}")))?;
        // The channel closes when the thread drops the environment.
        while let Some(Request { source, response }) = requests.recv().await {
            let _ = response.send(Box::pin(inputs.read(source)).await);
        }
        let result = thread
            .join()
            .map_err(|_| failed("the template engine panicked"))?;
        let text = result.map_err(|error| located(&self.name, &error))?;
        if text.len() > OUTPUT_BYTES_MAX {
            let max = OUTPUT_BYTES_MAX >> 20;
            return Err(failed(&format!("the result is larger than {max} MiB")));
        }
        Ok(text)
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(TEMPLATE_BYTES_MAX as u64 + 1);
    if file.read_to_end(&mut bytes)? > TEMPLATE_BYTES_MAX {
        let max = TEMPLATE_BYTES_MAX >> 20;
        return Err(io::Error::other(format!("it is larger than {max} MiB")));
    }
    let text = str::from_utf8(&bytes).map_err(|_| io::Error::other("it is not UTF-8 text"))?;
    Ok(text.trim_start_matches(BOM).to_owned())
}

fn add_functions(environment: &mut Environment<'static>, requests: mpsc::Sender<Request>) {
    let read = move |source| -> Result<Value, Error> {
        let (response, receiver) = oneshot::channel();
        let _ = requests.blocking_send(Request { source, response });
        let result = receiver.blocking_recv();
        result
            .unwrap_or_else(|_| Err(CommandError::failed("interrupted")))
            .map_err(abort)
    };
    let mut add = |function: &'static str, source: fn(String) -> Source| {
        let read = read.clone();
        environment.add_function(function, move |name: &str| read(source(name.to_owned())));
    };
    add("keys", Source::Prefix);
    add("endpoints", Source::Cluster);
    add("service", Source::Service);
    // With `Option`, a default of `none` would count as no default.
    environment.add_function("key", move |name: &str, default: Rest<Value>| {
        let value = read(Source::Key(name.to_owned()))?;
        match &default[..] {
            [_, _, ..] => Err(Error::from(ErrorKind::TooManyArguments)),
            _ if !value.is_undefined() => Ok(value),
            [default] => Ok(default.clone()),
            [] => Err(abort(CommandError::not_found(format!(
                "no key `{name}`; create it, or use key(NAME, DEFAULT)"
            )))),
        }
    });
}

fn from_json(text: &str) -> Result<Value, Error> {
    serde_json::from_str::<serde_json::Value>(text.trim_start_matches(BOM))
        .map(|json| Value::from(Serde(json)))
        .map_err(|error| abort(CommandError::failed(format!("invalid JSON: {error}"))))
}

/// Carries an error through the engine, for [`located`] to unwrap.
fn abort(error: CommandError) -> Error {
    Error::from(ErrorKind::InvalidOperation).with_source(error)
}

/// The error as `TEMPLATE:LINE: cause`.
fn located(name: &str, error: &Error) -> CommandError {
    let mut causes = std::iter::successors(std::error::Error::source(error), |it| (*it).source());
    let own = causes.find_map(|it| it.downcast_ref::<CommandError>());
    let cause = own.cloned().unwrap_or_else(|| {
        CommandError::failed(match (error.kind(), error.detail()) {
            (ErrorKind::OutOfFuel, _) => {
                format!("the template takes more than {STEPS_MAX} steps; check its loops")
            }
            (kind, Some(detail)) => format!("{kind}: {detail}"),
            (kind, None) => kind.to_string(),
        })
    });
    let line = error.line().unwrap_or(1);
    CommandError::new(cause.kind, format!("{name}:{line}: {cause}"))
}
