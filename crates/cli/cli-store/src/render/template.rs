//! Evaluates a template.
//!
//! minijinja is synchronous, and a template may compute the names that it reads. So it runs on a
//! thread of its own, whose functions send their reads to the command's task.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use cli_base::error::CommandError;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Rest, ValueKind};
use minijinja::{
    AutoEscape, Environment, Error, ErrorKind, Output, State, UndefinedBehavior, Value,
    escape_formatter,
};
use store_api::errors;
use tokio::sync::{mpsc, oneshot};

use super::chains::{self, LINKS_MAX};
use super::inputs::{Inputs, Source};
use super::prefetch::Prefetched;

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
        let own_name = name.clone();
        join(&name, spawn(&name, move || Self::compile(own_name, text))?)?
    }

    fn compile(name: String, text: String) -> Result<Self, CommandError> {
        let syntax = SyntaxConfig::builder().keep_trailing_newline(true).build();
        let syntax = syntax.expect("the default delimiters are valid");
        if let Some(line) = chains::first_too_long(&text, syntax.clone()) {
            return Err(CommandError::failed(format!(
                "{name}:{line}: more than {LINKS_MAX} chained operations or `elif` branches; \
                 split the expression with `set`, or use a loop or a map"
            )));
        }
        let mut environment = Environment::new();
        environment.set_syntax(syntax);
        environment.set_auto_escape_callback(|_| AutoEscape::None);
        environment.set_undefined_behavior(UndefinedBehavior::Strict);
        environment.set_formatter(format);
        environment.set_fuel(Some(STEPS_MAX));
        environment.add_filter("fromjson", from_json);
        environment.add_function("fail", |message: String| -> Result<Value, Error> {
            Err(abort(CommandError::failed(message)))
        });
        let added = environment.add_template_owned(name.clone(), text);
        added.map_err(|error| located(&name, &error))?;
        Ok(Self { name, environment })
    }

    async fn evaluate(&self, inputs: &mut Inputs<'_>) -> Result<String, CommandError> {
        let (sender, mut requests) = mpsc::channel(1);
        let (name, mut environment) = (self.name.clone(), self.environment.clone());
        add_functions(&mut environment, sender, inputs.prefetched());
        let failed = |cause: &str| CommandError::failed(format!("{}: {cause}", self.name));
        let thread = spawn(&self.name, move || {
            environment.get_template(&name)?.render(())
        })?;
        // The channel closes when the thread drops the environment.
        while let Some(Request { source, response }) = requests.recv().await {
            let _ = response.send(Box::pin(inputs.read(source)).await);
        }
        let result = join(&self.name, thread)?;
        let text = result.map_err(|error| located(&self.name, &error))?;
        if text.len() > OUTPUT_BYTES_MAX {
            let max = OUTPUT_BYTES_MAX >> 20;
            return Err(failed(&format!("the result is larger than {max} MiB")));
        }
        Ok(text)
    }
}

/// Renders the current state with each template, all at one revision. Afterwards `inputs` holds what
/// was read, even after an error.
pub(super) async fn render(
    templates: &[Template],
    inputs: &mut Inputs<'_>,
) -> Result<Vec<String>, CommandError> {
    let is_lost = |text: &str| {
        errors::ends_with(text, errors::compacted)
            || errors::ends_with(text, errors::future_revision)
    };
    for _ in 0..RESTARTS_MAX {
        match attempt(templates, inputs).await {
            Err(error) if is_lost(&error.message) => {}
            result => return result,
        }
    }
    attempt(templates, inputs).await
}

async fn attempt(
    templates: &[Template],
    inputs: &mut Inputs<'_>,
) -> Result<Vec<String>, CommandError> {
    inputs.begin().await?;
    let evaluated = async {
        let mut texts = Vec::new();
        for template in templates {
            texts.push(template.evaluate(inputs).await?);
        }
        Ok(texts)
    };
    let texts = evaluated.await;
    inputs.end().and(texts)
}

fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, CommandError> {
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    thread
        .spawn(work)
        .map_err(|error| CommandError::failed(format!("{name}: failed to start a thread: {error}")))
}

fn join<T>(name: &str, thread: JoinHandle<T>) -> Result<T, CommandError> {
    thread
        .join()
        .map_err(|_| CommandError::failed(format!("{name}: the template engine panicked")))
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

fn add_functions(
    environment: &mut Environment<'static>,
    requests: mpsc::Sender<Request>,
    prefetched: Arc<Prefetched>,
) {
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
    add("document", Source::Document);
    add("endpoints", Source::Cluster);
    add("service", Source::Service);
    // With `Option`, a default of `none` would count as no default.
    environment.add_function("key", move |name: &str, default: Rest<Value>| {
        let value = match prefetched.get(name) {
            Some(value) => value,
            None => read(Source::Key(name.to_owned()))?,
        };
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

/// The engine would print `False`, `None` and `['a']`, which only Python reads.
fn format(out: &mut Output<'_>, state: &mut State<'_, '_>, value: &Value) -> Result<(), Error> {
    if matches!(
        value.kind(),
        ValueKind::String | ValueKind::Number | ValueKind::Undefined
    ) {
        return escape_formatter(out, state, value);
    }
    let json = state.apply_filter("tojson", std::slice::from_ref(value))?;
    escape_formatter(out, state, &json)
}

fn from_json(text: &str) -> Result<Value, Error> {
    super::json::parse(text.trim_start_matches(BOM)).map_err(|it| abort(CommandError::failed(it)))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(start: &str, link: &str, count: usize, end: &str) -> Option<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("\n{start}{}{end}", link.repeat(count))).unwrap();
        Template::load(file.path()).err().map(|it| it.message)
    }

    #[test]
    fn every_kind_of_long_chain_is_refused() {
        let suffixes = "+a;-a;*a;/a;//a;%a;**a;~a; and a; or a;<a; in a;.a;[0];[:];();(a,a);|a; is odd; if a; if a else a";
        let suffixes = suffixes.split(';').map(|it| ("{{ a", it, " }}"));
        for (start, link, end) in suffixes.chain([
            ("{{ ", "not ", "a }}"),
            ("{{ ", "-", "a }}"),
            ("{% set a", ".a", " = 1 %}"),
            ("{% filter a", "|a", " %}{% endfilter %}"),
            ("{% if a %}", "{% elif a %}", "{% endif %}"),
            ("{% if a %}", "{%elif a%}{%if a%}{%endif%}", "{% endif %}"),
        ]) {
            assert_eq!(error_of(start, link, LINKS_MAX / 2, end), None, "{link}");
            let error = error_of(start, link, 100_000, end).unwrap();
            assert!(error.contains(":2: more than 1000 chained"), "{error}");
        }
        assert!(error_of("{% for ", "(", 100_000, "").is_some());
        let nested = format!("{},a]", "+a".repeat(LINKS_MAX / 2));
        assert!(error_of("{{ [[[a", &nested, 3, " }}").is_some());
    }

    #[test]
    fn lists_and_text_are_not_chains() {
        for (start, item, end) in [
            ("{{ [", "{'a': a.b + 1},", "] }}"),
            ("{{ '", "+a", "' }}"),
            ("{% raw %}{{ a", "+a", " }}{% endraw %}"),
            ("", "{% if a %}{% elif a %}{{ a + a }}{% endif %}", ""),
        ] {
            assert_eq!(error_of(start, item, 2 * LINKS_MAX, end), None, "{item}");
        }
    }
}
