//! What the live screen shows. It fits 80 columns and 24 rows, with the most important lines first.

use std::time::Duration;

use anstyle::{AnsiColor, Style};
use control_api::v1::Role;
use model::shell;

use super::monitor::NodeState;
use super::page::{Page, Size, Span, span, words};
use crate::layout::Layout;
use crate::screen::{ENVIRONMENT_FILE, KEY_COMMANDS, TOUR_FILE};
use crate::visitors::RequestCounts;
use crate::writer::WriteCounts;

const PLAIN: Style = Style::new();
const BOLD: Style = Style::new().bold();
const DIM: Style = Style::new().dimmed();
const GOOD: Style = AnsiColor::Green.on_default();
const WARNING: Style = AnsiColor::Yellow.on_default();
const BAD: Style = AnsiColor::Red.on_default().bold();
const ACCENT: Style = AnsiColor::Cyan.on_default();

/// The column at which the comments of commands start.
const COMMENT_COLUMN: usize = 44;

/// The state of the demo at one moment.
pub(super) struct View<'a> {
    pub(super) layout: &'a Layout,
    /// `None` if `skein ui` has exited.
    pub(super) dashboard_url: Option<&'a str>,
    pub(super) nodes: Vec<NodeState>,
    pub(super) writes: WriteCounts,
    pub(super) requests: RequestCounts,
    /// The time from the kill of the leader until writes were acknowledged again.
    pub(super) resumed_within: Option<Duration>,
    pub(super) notice: Option<&'a str>,
}

impl View<'_> {
    pub(super) fn page(&self, size: Size) -> Page {
        let mut page = Page::new(size);
        page.clip([
            span(BOLD, "Skein demo"),
            span(DIM, " three nodes, each a replica of the store and a proxy"),
        ]);
        page.gap();
        self.add_nodes(&mut page);
        page.gap();
        self.add_counts(&mut page);
        page.gap();
        page.wrap(self.summary());
        let keys = ["[k] kill the leader  ", "[r] bring it back  ", "[q] quit"];
        page.wrap(keys.map(|key| span(BOLD, key)));
        match self.notice {
            Some(notice) => page.wrap(words(WARNING, notice)),
            None => page.gap(),
        }
        let dashboard = match self.dashboard_url {
            Some(url) => span(ACCENT, url),
            None => span(WARNING, "has stopped; run `skein ui --edit`"),
        };
        page.wrap([span(BOLD, "Dashboard"), dashboard]);
        page.gap();
        self.add_commands(&mut page);
        page
    }

    fn add_nodes(&self, page: &mut Page) {
        let cell = |style, width, text: &str| span(style, &format!("{text:<width$}"));
        page.clip([
            cell(DIM, 5, "NODE"),
            cell(DIM, 9, "STATE"),
            cell(DIM, 9, "ROLE"),
            span(DIM, " REQUESTS"),
            cell(DIM, 19, "  PROXY"),
            span(DIM, "STORE"),
        ]);
        for (index, (node, state)) in self.layout.nodes.iter().zip(&self.nodes).enumerate() {
            let (style, name, role) = match *state {
                NodeState::Up { role, .. } => (GOOD, "up", role),
                NodeState::Starting => (WARNING, "starting", Role::None),
                NodeState::Down => (BAD, "down", Role::None),
            };
            let text = if state.is_up() { PLAIN } else { DIM };
            let role = match role {
                Role::Leader => cell(ACCENT.bold(), 9, "leader"),
                Role::Follower => cell(text, 9, "follower"),
                Role::Candidate => cell(WARNING, 9, "candidate"),
                Role::Learner => cell(text, 9, "learner"),
                Role::None | Role::Agent => cell(text, 9, "-"),
            };
            page.clip([
                cell(text, 5, &node.name),
                cell(style, 9, name),
                role,
                span(text, &format!("{:>9}", self.requests.served[index])),
                cell(text, 19, &format!("  {}", self.layout.web(index))),
                span(text, &node.client.to_string()),
            ]);
        }
    }

    fn add_counts(&self, page: &mut Page) {
        let total = |count: u64, name| span(PLAIN, &format!("{count:>6} {name:<13}"));
        let errors = |count: u64, name| {
            let style = if count == 0 { GOOD } else { BAD };
            span(style, &format!("{:<11}", format!("{count} {name}")))
        };
        page.wrap([
            span(BOLD, "Writes  "),
            total(self.writes.acknowledged, "acknowledged"),
            errors(self.writes.failed, "failed"),
            errors(self.writes.lost, "lost"),
        ]);
        page.wrap([
            span(BOLD, "Requests"),
            total(self.requests.served.iter().sum(), "served"),
            errors(self.requests.failed, "failed"),
        ]);
        for explanation in [
            "A write is lost if it was acknowledged, and a later quorum read misses it.",
            "As behind a balancer, a request that gets no response tries the next node.",
        ] {
            page.wrap(words(DIM, explanation));
        }
    }

    /// One sentence about the quorum.
    fn summary(&self) -> Vec<Span> {
        let names = |wanted: fn(NodeState) -> bool| {
            let nodes = self.layout.nodes.iter().zip(&self.nodes);
            let nodes = nodes.filter(|(_, state)| wanted(**state));
            nodes.map(|(node, _)| &*node.name).collect::<Vec<_>>()
        };
        let down = names(|state| state == NodeState::Down);
        let starting = names(|state| state == NodeState::Starting);
        let leaders = names(NodeState::is_leader);
        let (style, text) = match (&down[..], leaders.first()) {
            ([first, second], _) => (
                BAD,
                format!(
                    "No quorum: {first} and {second} are down, so writes fail. The proxy needs no \
                     quorum."
                ),
            ),
            ([_, _, ..], _) => (BAD, "All nodes are down.".to_owned()),
            _ if !starting.is_empty() => (WARNING, format!("Starting {}.", starting.join(", "))),
            (_, None) => (
                WARNING,
                "No leader: writes wait for an election.".to_owned(),
            ),
            ([], Some(leader)) => (GOOD, format!("All nodes are up, and {leader} leads.")),
            ([down], Some(leader)) => {
                let resumed = self.resumed_within.map_or_else(String::new, |time| {
                    let tenths = time.as_millis().div_ceil(100);
                    format!(" Writes resumed within {}.{} s.", tenths / 10, tenths % 10)
                });
                let text = format!("{down} is down, and {leader} leads.{resumed}");
                (WARNING, text)
            }
        };
        words(style, &text).collect()
    }

    fn add_commands(&self, page: &mut Page) {
        let file = |name| shell::path(&self.layout.dir.join(name));
        let node = self.nodes.iter().position(|state| state.is_up());
        let source = format!("source {}", file(ENVIRONMENT_FILE));
        let curl = format!("curl {}", self.layout.web(node.unwrap_or(0)));
        let tour = format!("cat {}", file(TOUR_FILE));
        let commands = [(&*source, "points skein at this demo")]
            .into_iter()
            .chain(KEY_COMMANDS)
            .chain([
                (&*curl, "a request through a proxy"),
                (&*tour, "more to try"),
            ]);
        page.wrap(words(BOLD, "Try this in another terminal:"));
        for (command, comment) in commands {
            let padding = COMMENT_COLUMN.saturating_sub(command.len() + 3);
            page.clip([
                span(ACCENT, &format!("  {command}")),
                span(DIM, &format!("{:padding$}# {comment}", "")),
            ]);
        }
    }
}
