//! Command output: results on standard output, progress and errors on standard error.
//!
//! Each command provides a [`Report`], which is written as text, JSON or YAML. One with tables,
//! states or diffs provides a [`StyledReport`] instead.

pub mod age;
pub mod escape;
pub mod key_value;
pub mod table;
mod terminal;
mod wrap;
mod writer;
pub mod yaml;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use serde::Serialize;

pub use self::terminal::Terminal;
use self::writer::JsonWriter;
pub use self::writer::TextWriter;
use crate::error::{CommandError, DiagnosticLine, ErrorKind};

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Human-readable text.
    #[default]
    Text,
    /// JSON with the fields in docs/reference/cli-json.md.
    Json,
    /// Config as documents, and any other result with the fields of JSON. Errors are text.
    Yaml,
}

/// A command result. Its JSON form is its serialization.
pub trait Report: Serialize {
    /// Writes the text form, in whole lines. `out` escapes unprintable characters: each `writeln!`
    /// produces exactly one line, while `write_all` keeps the newlines and tabs of a block.
    fn text(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Writes the YAML form.
    fn yaml(&self, out: &mut dyn Write) -> io::Result<()> {
        yaml::write(self, out)
    }
}

/// A [`Report`] whose text form adapts to a terminal.
pub trait StyledReport: Serialize {
    /// Writes the text form, as [`Report::text`] does.
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()>;

    /// Writes the YAML form.
    fn yaml(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        yaml::write(self, out)
    }
}

impl<R: Report> StyledReport for R {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        Report::text(self, out)
    }

    fn yaml(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        Report::yaml(self, out)
    }
}

/// The output streams of a command.
pub struct Output<'a> {
    format: Format,
    out: Box<dyn Write + 'a>,
    err: Box<dyn Write + 'a>,
    out_terminal: Option<Terminal>,
    /// Measures `err`, which may be resized during a wait. `None` if it can have no progress line.
    progress_width: Option<fn() -> usize>,
    shows_progress: bool,
}

impl Output<'static> {
    /// Writes to the process's standard output and standard error.
    pub fn standard(format: Format) -> Self {
        let has_progress =
            format != Format::Json && io::stderr().is_terminal() && !telemetry::is_dumb_terminal();
        Self {
            out_terminal: Terminal::of(io::stdout()),
            progress_width: has_progress.then_some(|| terminal::width(io::stderr())),
            ..Self::new(format, io::BufWriter::new(io::stdout()), io::stderr())
        }
    }

    /// Writes a plan for approval to standard error, since standard output is for the result alone.
    pub fn preview() -> Self {
        Self {
            out_terminal: Terminal::of(io::stderr()),
            ..Self::new(Format::Text, io::stderr(), io::sink())
        }
    }
}

impl<'a> Output<'a> {
    /// Results go to `out`; progress and errors go to `notes`.
    pub fn new(format: Format, out: impl Write + 'a, notes: impl Write + 'a) -> Self {
        Self {
            format,
            out: Box::new(out),
            err: Box::new(notes),
            out_terminal: None,
            progress_width: None,
            shows_progress: false,
        }
    }

    /// The selected format.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Whether results go to a terminal, not to a file or a pipe.
    pub fn is_terminal(&self) -> bool {
        self.out_terminal.is_some()
    }

    /// Whether [`Self::progress`] shows anything.
    pub fn has_progress_line(&self) -> bool {
        self.progress_width.is_some()
    }

    /// Writes the result of a command.
    pub fn show(&mut self, report: &impl StyledReport) -> Result<(), CommandError> {
        self.progress("");
        match self.format {
            Format::Text => report.text(&mut TextWriter::new(&mut self.out, self.out_terminal))?,
            Format::Yaml => report.yaml(&mut TextWriter::new(&mut self.out, None))?,
            Format::Json => {
                serde_json::to_writer_pretty(JsonWriter(&mut self.out), report)
                    .map_err(io::Error::from)?;
                self.out.write_all(b"\n")?;
            }
        }
        Ok(self.out.flush()?)
    }

    /// Writes and flushes one result of a stream. In JSON, each is one line.
    pub fn stream(&mut self, report: &impl StyledReport) -> Result<(), CommandError> {
        self.progress("");
        match self.format {
            Format::Text => report.text(&mut TextWriter::new(&mut self.out, self.out_terminal))?,
            Format::Yaml => {
                self.out.write_all(b"---\n")?;
                report.yaml(&mut TextWriter::new(&mut self.out, None))?;
            }
            Format::Json => {
                serde_json::to_writer(JsonWriter(&mut self.out), report)
                    .map_err(io::Error::from)?;
                self.out.write_all(b"\n")?;
            }
        }
        Ok(self.out.flush()?)
    }

    /// Writes bytes unchanged in any format: a schema, a raw value or a completion script.
    pub fn raw(&mut self, bytes: &[u8]) -> Result<(), CommandError> {
        self.progress("");
        self.out.write_all(bytes)?;
        Ok(self.out.flush()?)
    }

    /// Writes a progress message, except in JSON mode. Write errors are ignored.
    pub fn note(&mut self, line: &str) {
        if self.format != Format::Json {
            self.progress("");
            // One write, because the command of `skein run` shares standard error.
            let line = format!("{}\n", escape::inline(line));
            let _ = self.err.write_all(line.as_bytes());
        }
    }

    /// Replaces the progress line, or clears it if `line` is empty, as any other output does. Does
    /// nothing unless standard error is a terminal.
    pub fn progress(&mut self, line: &str) {
        let Some(width) = self.progress_width else {
            return;
        };
        if self.shows_progress || !line.is_empty() {
            let line = escape::inline(line);
            // A line that wraps cannot be overwritten.
            let line = wrap::truncate(&line, width() - 1);
            let _ = self.err.write_all(format!("\r\x1b[K{line}").as_bytes());
            let _ = self.err.flush();
        }
        self.shows_progress = !line.is_empty();
    }

    /// Reports a step that the next one makes obsolete: as the progress line if there is one, and
    /// otherwise as a note.
    pub fn step(&mut self, line: &str) {
        if self.has_progress_line() {
            self.progress(line);
        } else {
            self.note(line);
        }
    }

    /// Reports the error, if any, and returns the exit code.
    pub fn finish(&mut self, result: Result<(), CommandError>) -> ExitCode {
        self.progress("");
        let Err(error) = result else {
            return ExitCode::SUCCESS;
        };
        // Deliver any partial output first.
        let _ = self.out.flush();
        if error.kind != ErrorKind::OutputClosed {
            let _ = self.write_error(&error);
        }
        ExitCode::from(error.kind.exit_code())
    }

    fn write_error(&mut self, error: &CommandError) -> io::Result<()> {
        if self.format == Format::Json {
            serde_json::to_writer(JsonWriter(&mut self.err), &ErrorReport::new(error))?;
            return self.err.write_all(b"\n");
        }
        writeln!(self.err, "skein: {}", escape::inline(&error.message))?;
        for diagnostic in &error.diagnostics {
            writeln!(self.err, "  {}", escape::inline(&diagnostic.text))?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct ErrorReport<'a> {
    error: ErrorBody<'a>,
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    kind: &'static str,
    reason: &'static str,
    exit_code: u8,
    message: &'a str,
    diagnostics: &'a [DiagnosticLine],
}

impl<'a> ErrorReport<'a> {
    fn new(error: &'a CommandError) -> Self {
        Self {
            error: ErrorBody {
                kind: error.kind.released_name(),
                reason: error.kind.reason(),
                exit_code: error.kind.exit_code(),
                message: &error.message,
                diagnostics: &error.diagnostics,
            },
        }
    }
}

/// Renders a report in both formats, for tests.
pub fn rendered(report: &impl StyledReport) -> (String, serde_json::Value) {
    let mut text = Vec::new();
    report
        .text(&mut TextWriter::new(&mut text, None))
        .expect("a write to memory");
    (
        String::from_utf8(text).expect("reports are UTF-8"),
        serde_json::to_value(report).expect("reports have a JSON form"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    struct BrokenPipe;

    impl Write for BrokenPipe {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::BrokenPipe.into())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[derive(Serialize)]
    struct Sample {
        value: u8,
    }

    impl Report for Sample {
        fn text(&self, out: &mut dyn Write) -> io::Result<()> {
            writeln!(out, "the value is {}", self.value)
        }
    }

    fn refused() -> CommandError {
        CommandError::refused(vec![DiagnosticLine {
            text: "a.yaml:3:1: Listener edge: bind: bad; good".into(),
            file: Some("a.yaml".into()),
            line: Some(3),
            column: Some(1),
            ..Default::default()
        }])
    }

    #[test]
    fn a_broken_pipe_ends_quietly_in_both_formats() {
        for format in [Format::Text, Format::Json] {
            let mut notes = Vec::new();
            let mut output = Output::new(format, BrokenPipe, &mut notes);
            let result = output.show(&Sample { value: 42 });
            assert_eq!(output.finish(result), ExitCode::SUCCESS);
            drop(output);
            assert!(notes.is_empty());
        }
    }

    #[test]
    fn errors_go_to_standard_error_as_text_or_one_json_line() {
        let mut notes = Vec::new();
        let _exit_code = Output::new(Format::Text, io::sink(), &mut notes).finish(Err(refused()));
        assert_eq!(
            String::from_utf8(notes).unwrap(),
            "skein: config refused; nothing was changed\n  a.yaml:3:1: Listener edge: bind: bad; good\n"
        );

        let mut notes = Vec::new();
        let _exit_code = Output::new(Format::Json, io::sink(), &mut notes).finish(Err(refused()));
        let line: serde_json::Value = serde_json::from_slice(&notes).unwrap();
        let diagnostics = serde_json::json!([{
            "text": "a.yaml:3:1: Listener edge: bind: bad; good",
            "file": "a.yaml", "line": 3, "column": 1,
        }]);
        assert_eq!(
            line,
            serde_json::json!({"error": {
                "kind": "refused",
                "reason": "refused",
                "exit_code": 3,
                "message": "config refused; nothing was changed",
                "diagnostics": diagnostics,
            }})
        );
        assert_eq!(notes.iter().filter(|byte| **byte == b'\n').count(), 1);
    }

    #[test]
    fn notes_are_written_only_in_text_mode() {
        let mut notes = Vec::new();
        Output::new(Format::Json, io::sink(), &mut notes).note("working");
        assert!(notes.is_empty());
        Output::new(Format::Text, io::sink(), &mut notes).note("working");
        assert_eq!(notes, b"working\n");
    }

    #[test]
    fn the_progress_line_never_wraps_and_is_cleared_by_what_follows() {
        let mut notes = Vec::new();
        let mut output = Output {
            progress_width: Some(|| 16),
            ..Output::new(Format::Text, io::sink(), &mut notes)
        };
        output.step("größer als die Zeile");
        output.note("a");
        output.note("b");
        output.step("c");
        let _exit_code = output.finish(Ok(()));
        drop(output);
        let expected = "\r\x1b[Kgrößer als die \r\x1b[Ka\nb\n\r\x1b[Kc\r\x1b[K";
        assert_eq!(String::from_utf8(notes).unwrap(), expected);
    }

    #[test]
    fn a_stream_has_one_object_per_line() {
        let mut out = Vec::new();
        let mut output = Output::new(Format::Json, &mut out, io::sink());
        output.stream(&Sample { value: 1 }).unwrap();
        output.stream(&Sample { value: 2 }).unwrap();
        drop(output);
        assert_eq!(out, b"{\"value\":1}\n{\"value\":2}\n");
    }
}
