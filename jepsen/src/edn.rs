//! Writes histories in Jepsen's EDN format, so that Elle and Knossos can check them too.
//!
//! Each line is one map: an `:invoke` for every call, and an `:ok`, `:fail` or `:info` for its
//! completion. [`evidence`] writes the other observations.

pub(crate) mod evidence;

use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::time::Duration;

use crate::checker::append::MicroOp;
use crate::checker::linearizable::{RegisterOp, RegisterResult};
use crate::history::{Call, Completion};

/// An operation that can be written in Jepsen's format, with outputs of type `O`.
pub(crate) trait Edn<O> {
    /// The operation's name, without its colon.
    fn name(&self) -> &'static str;

    /// The operation's `:value`: its arguments, or its result if `output` is given.
    fn value(&self, output: Option<&O>) -> String;

    /// Whether this result means that the operation had no effect, which Jepsen writes as `:fail`.
    fn is_failure(_output: &O) -> bool {
        false
    }
}

/// An invocation or completion: its time, call, `:type` and output.
type Entry<'a, I, O> = (Duration, &'a Call<I, O>, &'static str, Option<&'a O>);

/// Writes a history.
pub(crate) fn write<I: Edn<O>, O>(path: &Path, calls: &[Call<I, O>]) -> std::io::Result<()> {
    let mut calls: Vec<_> = calls.iter().collect();
    calls.sort_by_key(|call| call.invoked);
    let mut entries: Vec<Entry<'_, I, O>> = calls.into_iter().flat_map(entries).collect();
    // The sort is stable, so a completion stays before the same process's next invocation.
    entries.sort_by_key(|(at, ..)| *at);
    let last = entries.iter().rfind(|(at, ..)| *at < Duration::MAX);
    let end = last.map_or(Duration::ZERO, |(at, ..)| *at);
    let mut file = BufWriter::new(File::create(path)?);
    for (index, (at, call, kind, output)) in entries.into_iter().enumerate() {
        let Call { process, input, .. } = call;
        let (name, value) = (input.name(), input.value(output));
        let time = at.min(end).as_nanos();
        writeln!(
            file,
            "{{:type :{kind}, :process {process}, :f :{name}, :value {value}, :time {time}, :index {index}}}"
        )?;
    }
    file.flush()
}

fn entries<I: Edn<O>, O>(call: &Call<I, O>) -> [Entry<'_, I, O>; 2] {
    let (at, kind, output) = match &call.completion {
        Completion::Ok { at, output } if I::is_failure(output) => (*at, "fail", Some(output)),
        Completion::Ok { at, output } => (*at, "ok", Some(output)),
        Completion::Fail { at } => (*at, "fail", None),
        // It never completed, so it may take effect until the end of the run.
        Completion::Unknown => (Duration::MAX, "info", None),
    };
    [
        (call.invoked, call, "invoke", None),
        (at, call, kind, output),
    ]
}

/// A vector in EDN.
pub(crate) fn list<T: ToString>(values: &[T]) -> String {
    let values: Vec<_> = values.iter().map(T::to_string).collect();
    format!("[{}]", values.join(" "))
}

fn or_nil<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "nil".to_owned(), |value| value.to_string())
}

/// Knossos' `cas-register`, which knows no versions.
impl Edn<RegisterResult> for RegisterOp {
    fn name(&self) -> &'static str {
        match self {
            Self::Read => "read",
            // Knossos has no delete, so it is written as a write of nil.
            Self::Write(_) | Self::Delete => "write",
            Self::CompareAndSet { .. } => "cas",
        }
    }

    fn value(&self, output: Option<&RegisterResult>) -> String {
        match (self, output) {
            (Self::Read, Some(RegisterResult::Found(found))) => {
                or_nil(found.map(|(value, _)| value))
            }
            (Self::Read | Self::Delete, _) => or_nil(None::<u64>),
            (Self::Write(value), _) => value.to_string(),
            (Self::CompareAndSet { expected, new }, _) => format!("[{} {new}]", or_nil(*expected)),
        }
    }

    fn is_failure(output: &RegisterResult) -> bool {
        *output == RegisterResult::Mismatch
    }
}

/// Elle's `list-append`.
impl Edn<Self> for Vec<MicroOp> {
    fn name(&self) -> &'static str {
        "txn"
    }

    fn value(&self, output: Option<&Self>) -> String {
        let mut steps = String::new();
        for op in output.unwrap_or(self) {
            let gap = if steps.is_empty() { "" } else { " " };
            let step = match op {
                MicroOp::Append { key, value } => format!("[:append {key} {value}]"),
                MicroOp::Read { key, values } => {
                    format!("[:r {key} {}]", or_nil(values.as_deref().map(list)))
                }
            };
            write!(steps, "{gap}{step}").expect("writing to a string cannot fail");
        }
        format!("[{steps}]")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call<I, O>(process: u32, from: u64, input: I, end: Completion<O>) -> Call<I, O> {
        let invoked = Duration::from_nanos(from);
        Call {
            process,
            invoked,
            input,
            completion: end,
        }
    }

    fn done<O>(at: u64, output: O) -> Completion<O> {
        Completion::Ok {
            at: Duration::from_nanos(at),
            output,
        }
    }

    fn written(write: impl FnOnce(&Path) -> std::io::Result<()>) -> String {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("history.edn");
        write(&path).expect("written");
        std::fs::read_to_string(path).expect("readable")
    }

    #[test]
    fn a_register_is_written_for_knossos() {
        let swap = RegisterOp::CompareAndSet {
            expected: Some(1),
            new: 2,
        };
        let calls = [
            call(
                0,
                1,
                RegisterOp::Write(1),
                done(3, RegisterResult::Written(None)),
            ),
            call(1, 2, swap, Completion::Unknown),
            call(0, 3, swap, done(4, RegisterResult::Mismatch)),
            call(
                0,
                5,
                RegisterOp::Read,
                done(6, RegisterResult::Found(Some((1, 1)))),
            ),
        ];
        let expected = "\
{:type :invoke, :process 0, :f :write, :value 1, :time 1, :index 0}
{:type :invoke, :process 1, :f :cas, :value [1 2], :time 2, :index 1}
{:type :ok, :process 0, :f :write, :value 1, :time 3, :index 2}
{:type :invoke, :process 0, :f :cas, :value [1 2], :time 3, :index 3}
{:type :fail, :process 0, :f :cas, :value [1 2], :time 4, :index 4}
{:type :invoke, :process 0, :f :read, :value nil, :time 5, :index 5}
{:type :ok, :process 0, :f :read, :value 1, :time 6, :index 6}
{:type :info, :process 1, :f :cas, :value [1 2], :time 6, :index 7}
";
        assert_eq!(written(|path| write(path, &calls)), expected);
    }

    #[test]
    fn transactions_are_written_for_elle() {
        let append = MicroOp::Append { key: 5, value: 1 };
        let read = |values| MicroOp::Read { key: 5, values };
        let ask = vec![append.clone(), read(None)];
        let response = vec![append, read(Some(vec![7, 1]))];
        let text = written(|path| write(path, &[call(3, 1, ask, done(2, response))]));
        assert!(
            text.contains(":type :invoke, :process 3, :f :txn, :value [[:append 5 1] [:r 5 nil]]")
        );
        assert!(
            text.contains(":type :ok, :process 3, :f :txn, :value [[:append 5 1] [:r 5 [7 1]]]")
        );
    }
}
