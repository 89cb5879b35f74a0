//! `skein top`: the traffic of the whole mesh, redrawn on a terminal until it is interrupted.

use std::io::{self, Write};
use std::time::Duration;

use cli_base::client::session::{MeshCommand, Session};
use cli_base::client::views::{ViewQuery, missing_nodes, note_missing_nodes, parse_limit};
use cli_base::error::CommandError;
use cli_base::output::table::Table;
use cli_base::output::{Format, Output, StyledReport, Terminal, TextWriter, escape};
use mesh_report::view::{Top, ViewName};
use serde::Serialize;

use super::figures::{latency, rate, share};

/// The range of the time between two redraws. Within it, the server decides.
const REFRESH_MIN: Duration = Duration::from_secs(1);
const REFRESH_MAX: Duration = Duration::from_secs(30);

/// Show where the traffic of the whole mesh goes, with its errors and latency
#[derive(Debug, clap::Args)]
#[command(after_help = "\
On a terminal the table is redrawn until Ctrl-C. Otherwise, and with `-o json`, it is printed once.

Examples:
  skein top
  skein top --by cluster --sort errors
  skein top --by endpoint --node n2 -o json")]
pub struct TopCommand {
    /// What each row stands for
    #[arg(
        long,
        value_name = "KIND",
        default_value = "route",
        value_parser = ["node", "listener", "host", "route", "cluster", "endpoint"]
    )]
    by: String,
    /// The figure to sort by, highest first
    #[arg(
        long,
        value_name = "FIGURE",
        default_value = "requests",
        value_parser = ["requests", "errors", "latency"]
    )]
    sort: String,
    /// Count only the traffic of this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Show only the rows that contain this text
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Maximum number of rows
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = parse_limit())]
    limit: u32,
    /// Print the table once, also on a terminal
    #[arg(long)]
    once: bool,
}

impl MeshCommand for TopCommand {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let query = ViewQuery::new(ViewName::Top)
            .with("by", Some(self.by))
            .with("sort", Some(self.sort))
            .with("node", self.node)
            .with("search", self.search)
            .with("limit", Some(self.limit));
        let report = TopReport(query.send(session).await?);
        if self.once || !output.is_terminal() || output.format() != Format::Text {
            output.show(&report)?;
            note_missing_nodes(&report.0.origin, output);
            return Ok(());
        }
        tokio::select! {
            failed = redraw_forever(&query, report, session, output) => failed,
            _ = lifecycle::terminate_signal() => Ok(()),
        }
    }
}

/// Keeps the last figures on the screen while no server responds. Returns only an output error.
async fn redraw_forever(
    query: &ViewQuery,
    mut report: TopReport,
    session: &Session,
    output: &mut Output<'_>,
) -> Result<(), CommandError> {
    let mut failure: Option<CommandError> = None;
    loop {
        let mut text = Vec::new();
        let stale = failure.map(|error| format!("not up to date: {error}"));
        for line in stale.into_iter().chain(missing_nodes(&report.0.origin)) {
            writeln!(text, "{}", escape::inline(&line))?;
        }
        let screen = Screen::current();
        // A frame leaves the last column free, and is cut by characters, so it has no colour.
        let terminal = Terminal::new(screen.columns - 1, false);
        report.text(&mut TextWriter::new(&mut text, Some(terminal)))?;
        output.raw(screen.frame(&text).as_bytes())?;
        let refresh = Duration::from_millis(report.0.origin.refresh_ms);
        tokio::time::sleep(refresh.clamp(REFRESH_MIN, REFRESH_MAX)).await;
        failure = query.send(session).await.map(|top| report.0 = top).err();
    }
}

/// The size of the terminal.
struct Screen {
    rows: usize,
    columns: usize,
}

impl Screen {
    fn current() -> Self {
        let size = rustix::termios::tcgetwinsize(io::stdout()).ok();
        let size = size.filter(|size| size.ws_row > 0 && size.ws_col > 0);
        Self {
            rows: size.map_or(24, |size| size.ws_row.into()),
            columns: size.map_or(80, |size| size.ws_col.into()),
        }
    }

    /// Overwrites the screen with as much of `text` as fits. Clearing it first would flicker.
    fn frame(&self, text: &[u8]) -> String {
        let mut frame = "\x1b[H".to_owned();
        for line in String::from_utf8_lossy(text).lines().take(self.rows - 1) {
            frame.extend(line.chars().take(self.columns - 1));
            frame.push_str("\x1b[K\n");
        }
        frame + "\x1b[J"
    }
}

/// The result of `top`.
#[derive(Serialize)]
#[serde(transparent)]
struct TopReport(Top);

impl StyledReport for TopReport {
    fn text(&self, out: &mut TextWriter<'_>) -> io::Result<()> {
        out.wrap_lines();
        let Top { total, rows, .. } = &self.0;
        if rows.is_empty() && total.requests_per_second == 0.0 {
            return writeln!(out, "no recent traffic");
        }
        let p99 = total.p99_ms.map(|ms| format!(", p99 {}", latency(ms)));
        writeln!(
            out,
            "{} requests/s, {} errors, {} client errors{}",
            rate(total.requests_per_second),
            share(total.errors_per_second, total),
            share(total.client_errors_per_second, total),
            p99.unwrap_or_default(),
        )?;
        writeln!(out)?;
        let kind = self.0.by.to_uppercase();
        let headings = [
            "REQ/S",
            "ERRORS",
            "4XX",
            "P50",
            "P99",
            &escape::inline(&kind),
        ];
        let mut table = Table::new(&headings);
        for row in rows {
            let traffic = &row.traffic;
            table.row([
                rate(traffic.requests_per_second),
                share(traffic.errors_per_second, traffic),
                match &*self.0.by {
                    // Client errors are not counted per endpoint.
                    "endpoint" => String::new(),
                    _ => share(traffic.client_errors_per_second, traffic),
                },
                traffic.p50_ms.map(latency).unwrap_or_default(),
                traffic.p99_ms.map(latency).unwrap_or_default(),
                format!("{}  {}", row.name, row.detail),
            ]);
        }
        table.write(out)?;
        if self.0.omitted > 0 {
            writeln!(out, "and {} more; raise --limit", self.0.omitted)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_frame_fits_the_screen_and_names_stay_text() {
        let traffic = json!({"requests_per_second": 8.0, "errors_per_second": 2.0, "p99_ms": 20.0});
        let row = json!({"name": "a\x1b[2J-long-name", "traffic": traffic});
        let top = json!({"by": "route", "total": traffic, "rows": [row, row]});
        let mut text = Vec::new();
        let report = TopReport(serde_json::from_value(top).unwrap());
        report.text(&mut TextWriter::new(&mut text, None)).unwrap();
        let screen = Screen {
            rows: 5,
            columns: 42,
        };
        let frame = screen.frame(&text);
        let lines: Vec<_> = frame.split("\x1b[K\n").collect();
        assert!(lines[0].starts_with("\x1b[H8.0 requests/s, 25.0% errors"));
        assert_eq!(lines[2], "REQ/S  ERRORS  4XX  P50  P99   ROUTE");
        assert!(lines[3].starts_with("8.0    25.0%   0%   -    20ms  a\\"));
        assert_eq!((lines[3].len(), &lines[4..]), (41, &["\x1b[J"][..]));
    }
}
