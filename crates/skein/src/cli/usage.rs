//! Usage errors, in text and in JSON.

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;

use cli_base::error::CommandError;
use cli_base::output::{Format, Output};

/// Prints help or a usage error, and returns the exit code.
pub(super) fn report(error: &clap::Error, arguments: &[OsString]) -> ExitCode {
    if error.use_stderr() && requested_format(arguments) == Format::Json {
        return Output::standard(Format::Json)
            .finish(Err(CommandError::usage(first_paragraph(error))));
    }
    // A closed output does not change the exit code.
    let _ = error.print();
    u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Returns clap's error message without the usage text that follows it.
pub(super) fn first_paragraph(error: &clap::Error) -> String {
    let text = error.render().to_string();
    let paragraph = text.split("\n\n").next().unwrap_or_default();
    paragraph
        .strip_prefix("error: ")
        .unwrap_or(paragraph)
        .trim()
        .to_owned()
}

/// Finds `-o json` in a command line that failed to parse.
pub(super) fn requested_format(arguments: &[OsString]) -> Format {
    let options: Vec<&OsStr> = arguments
        .iter()
        .map(OsString::as_os_str)
        .take_while(|argument| *argument != "--")
        .collect();
    let separate = options.windows(2).any(|pair| {
        (pair[0] == "-o" || pair[0] == "--output") && pair[1].eq_ignore_ascii_case("json")
    });
    let spellings = ["-ojson", "-o=json", "--output=json"];
    let joined = options.iter().any(|option| {
        spellings
            .iter()
            .any(|form| option.eq_ignore_ascii_case(form))
    });
    if separate || joined {
        Format::Json
    } else {
        Format::Text
    }
}
