//! Tests of the checker with histories in Jepsen's log format: generated ones, and those in the
//! directory that `SKEIN_JEPSEN_HISTORIES` names.

use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::super::ms;
use super::tests::Plain;
use super::{RegisterOp, RegisterResult, check};
use crate::history::{Call, Completion};

const DIR_VARIABLE: &str = "SKEIN_JEPSEN_HISTORIES";

/// Whether these files of Porcupine's public test data are linearizable, according to Porcupine.
const KNOWN_VERDICTS: [(&str, bool); 12] = [
    ("etcd_000", false),
    ("etcd_001", false),
    ("etcd_002", true),
    ("etcd_003", false),
    ("etcd_005", true),
    ("etcd_007", true),
    ("etcd_018", true),
    ("etcd_025", true),
    ("etcd_048", true),
    ("etcd_050", false),
    ("etcd_099", false),
    ("etcd_102", true),
];

/// Parses a log of one register. Each line has a process, an event, an operation and its value.
fn parse(log: &str) -> Vec<Call<RegisterOp, RegisterResult>> {
    let number = |text: &str| text.parse::<u64>().ok();
    let mut calls: Vec<Call<RegisterOp, RegisterResult>> = Vec::new();
    for (time, line) in log.lines().enumerate() {
        let Some((_, line)) = line.split_once(" - ") else {
            continue;
        };
        let words: Vec<_> = line
            .split([' ', '\t', '[', ']'])
            .filter(|word| !word.is_empty())
            .collect();
        let [process, kind, what, ref value @ ..] = words[..] else {
            continue;
        };
        let Ok(process) = process.parse() else {
            continue;
        };
        let at = ms(time as u64);
        if kind == ":invoke" {
            let value = |place: usize| number(value[place]).expect("a number");
            let input = match what {
                ":read" => RegisterOp::Read,
                ":write" => RegisterOp::Write(value(0)),
                _ => RegisterOp::CompareAndSet {
                    expected: Some(value(0)),
                    new: value(1),
                },
            };
            calls.push(Call {
                process,
                invoked: at,
                input,
                completion: Completion::Unknown,
            });
            continue;
        }
        let call = calls.iter_mut().rfind(|call| call.process == process);
        let output = match (kind, what) {
            (":ok", ":read") => RegisterResult::Found(number(value[0]).map(|value| (value, 0))),
            (":ok", _) => RegisterResult::Written(None),
            (":fail", ":cas") => RegisterResult::Mismatch,
            _ => continue,
        };
        call.expect("an invocation").completion = Completion::Ok { at, output };
    }
    calls
}

/// The state of a simulated client's call.
enum Client {
    Idle,
    Invoked(RegisterOp),
    /// The call has taken effect; this is the line that completes it.
    Applied(String),
}

/// Five clients of a correct register.
struct Simulation {
    rng: SmallRng,
    register: Option<u64>,
    log: String,
    /// Clients take new process numbers for each phase and after each timeout, as in Jepsen.
    next_process: u32,
}

impl Simulation {
    /// Random calls write only values below this, so each is written many times.
    const VALUES: u64 = 4;

    fn new(seed: u64) -> Self {
        Self {
            rng: SmallRng::seed_from_u64(seed),
            register: None,
            log: String::new(),
            next_process: 0,
        }
    }

    fn process(&mut self) -> u32 {
        self.next_process += 1;
        self.next_process
    }

    fn line(&mut self, process: u32, text: &str) {
        self.log += &format!("INFO simulation - {process} {text}\n");
    }

    fn invoke(&mut self, process: u32) -> RegisterOp {
        let [old, new] = [(); 2].map(|()| self.rng.random_range(0..Self::VALUES));
        let expected = Some(old);
        let (ask, text) = match self.rng.random_range(0..3) {
            0 => (RegisterOp::Read, ":read nil".to_owned()),
            1 => (RegisterOp::Write(new), format!(":write {new}")),
            _ => (
                RegisterOp::CompareAndSet { expected, new },
                format!(":cas [{old} {new}]"),
            ),
        };
        self.line(process, &format!(":invoke {text}"));
        ask
    }

    fn apply(&mut self, ask: RegisterOp) -> String {
        match (ask, self.register) {
            (RegisterOp::Read, None) => ":ok :read nil".to_owned(),
            (RegisterOp::Read, Some(value)) => format!(":ok :read {value}"),
            (RegisterOp::CompareAndSet { expected, .. }, value) if expected != value => {
                ":fail :cas".to_owned()
            }
            _ => {
                self.register = ask.writes();
                ":ok :write".to_owned()
            }
        }
    }

    /// Overlapping calls, some of which time out before or after they take effect, or are never
    /// completed.
    fn concurrent_calls(&mut self, steps: usize) {
        let mut clients = [(); 5].map(|()| (self.process(), Client::Idle));
        for _ in 0..steps {
            let (process, client) = &mut clients[self.rng.random_range(0..5)];
            *client = match &*client {
                Client::Idle => Client::Invoked(self.invoke(*process)),
                _ if self.rng.random_bool(0.03) => {
                    self.line(*process, ":info :timed-out");
                    *process = self.process();
                    Client::Idle
                }
                Client::Invoked(ask) => Client::Applied(self.apply(*ask)),
                Client::Applied(completion) => {
                    self.line(*process, completion);
                    Client::Idle
                }
            };
        }
    }

    /// Writes two values that no other call writes, then reads: the first of them if `stale`.
    fn write_twice_and_read(&mut self, stale: bool) {
        let process = self.process();
        let (first, second) = (Self::VALUES, Self::VALUES + 1);
        for value in [first, second] {
            self.line(process, &format!(":invoke :write {value}"));
            self.line(process, ":ok :write");
        }
        self.register = Some(second);
        self.line(process, ":invoke :read nil");
        let read = if stale { first } else { second };
        self.line(process, &format!(":ok :read {read}"));
    }
}

#[test]
fn generated_logs_are_linearizable_unless_one_read_is_stale() {
    for seed in 0..12 {
        for stale in [false, true] {
            let mut simulation = Simulation::new(seed);
            simulation.concurrent_calls(120);
            simulation.write_twice_and_read(stale);
            simulation.concurrent_calls(120);
            let history = parse(&simulation.log);
            assert!(history.len() > 60, "seed {seed}: {}", history.len());
            let verdict = check::<Plain>(&history).map_err(|it| it.is_undecided());
            let expected = if stale { Err(false) } else { Ok(()) };
            assert_eq!(verdict, expected, "seed {seed}:\n{}", simulation.log);
        }
    }
}

/// The verdict that a file's name implies, if any.
fn expected_verdict(name: &str) -> Option<bool> {
    let prefixes = [("good", true), ("bad", false)].into_iter();
    let mut known = KNOWN_VERDICTS.into_iter().chain(prefixes);
    known.find_map(|(prefix, good)| name.starts_with(prefix).then_some(good))
}

/// Checks every `*.log` in a directory. Each must get a verdict, and the expected one if its name
/// implies one.
fn check_dir(dir: &Path) -> Result<(), String> {
    let unreadable = |error| format!("cannot read {}: {error}", dir.display());
    let mut checked = 0;
    for entry in std::fs::read_dir(dir).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.ends_with(".log") {
            continue;
        }
        let history = parse(&std::fs::read_to_string(entry.path()).map_err(unreadable)?);
        if history.is_empty() {
            return Err(format!("{name} has no calls"));
        }
        let verdict = check::<Plain>(&history);
        let undecided = verdict.as_ref().is_err_and(|it| it.is_undecided());
        if undecided || expected_verdict(&name) == Some(verdict.is_err()) {
            return Err(format!("{name} got the wrong verdict: {verdict:?}"));
        }
        checked += 1;
    }
    if checked == 0 {
        return Err(format!("{} has no *.log files", dir.display()));
    }
    Ok(())
}

#[test]
fn recorded_logs_get_their_expected_verdicts() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let error = |dir: &Path| check_dir(dir).expect_err("an error");
    assert!(error(&dir.path().join("missing")).starts_with("cannot read"));
    assert!(error(dir.path()).ends_with("has no *.log files"));
    let write = |name: &str, stale| {
        let mut simulation = Simulation::new(0);
        simulation.write_twice_and_read(stale);
        std::fs::write(dir.path().join(name), simulation.log).expect("a log");
    };
    write("good.log", false);
    write("bad.log", true);
    assert_eq!(check_dir(dir.path()), Ok(()));
    write("good-2.log", true);
    assert!(error(dir.path()).starts_with("good-2.log got the wrong verdict"));

    if let Some(named) = std::env::var_os(DIR_VARIABLE) {
        assert_eq!(check_dir(Path::new(&named)), Ok(()), "{DIR_VARIABLE}");
    } else {
        testkit::report_skipped(&format!("{DIR_VARIABLE} names no public histories"));
    }
}
