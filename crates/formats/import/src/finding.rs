//! A field that was not carried over as it is, and how much that matters.

use std::collections::HashMap;
use std::fmt;

use proxy_syntax::Location;

/// What a difference affects, from the least to the most serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Impact {
    /// Statistics, logs, traces or administration.
    Telemetry,
    /// Tuning, limits or caching. Requests still reach the same upstreams.
    Behavior,
    /// Where requests go, or whether they succeed.
    Routing,
    /// Who is let in, or how traffic is protected.
    Security,
}

impl Impact {
    /// Whether the user must accept this explicitly.
    pub fn is_blocking(self) -> bool {
        self >= Self::Routing
    }

    /// The name in reports.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Telemetry => "telemetry",
            Self::Behavior => "behavior",
            Self::Routing => "routing",
            Self::Security => "security",
        }
    }
}

/// One difference between the input and the result.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Finding {
    /// Where the field is.
    pub location: Location,
    /// The field's path in its document, such as `spec.http[0].fault`; empty for a whole document.
    pub path: String,
    /// What it affects.
    pub impact: Impact,
    /// What will be different, and what to do about it.
    pub consequence: String,
}

/// Envoy's paths have a dozen steps. The line identifies the field, so the last ones are enough.
const STEPS_SHOWN: usize = 2;

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Location { file, line, .. } = &self.location;
        write!(f, "{file}:{line}: {}: ", self.impact.as_str())?;
        let cut = self.path.rmatch_indices('.').nth(STEPS_SHOWN - 1);
        match &self.path[cut.map_or(0, |(dot, _)| dot + 1)..] {
            "" => f.write_str(&self.consequence),
            field => write!(f, "{field}: {}", self.consequence),
        }
    }
}

/// How many further places a line lists, unless the finding blocks the import.
const PLACES_SHOWN: usize = 5;

/// The lines of the report. Equal findings about fields of the same name share one line.
pub fn report_lines(findings: &[Finding]) -> Vec<String> {
    let (mut groups, mut positions) = (Vec::<(&Finding, Vec<String>)>::new(), HashMap::new());
    for finding in findings {
        let last = finding.path.rsplit('.').next().unwrap_or_default();
        let key = (finding.impact, &finding.consequence, last.split('[').next());
        let position = *positions.entry(key).or_insert(groups.len());
        let Location { file, line, .. } = &finding.location;
        match groups.get_mut(position) {
            Some((first, places)) if first.location.file == *file => {
                places.push(format!("line {line}"))
            }
            Some((_, places)) => places.push(format!("{file}:{line}")),
            None => groups.push((finding, Vec::new())),
        }
    }
    let line = |(first, mut places): (&Finding, Vec<String>)| {
        let count = places.len() + 1;
        if places.len() > PLACES_SHOWN && !first.impact.is_blocking() {
            places.truncate(PLACES_SHOWN);
            places.push("…".to_owned());
        }
        match count {
            1 => first.to_string(),
            _ => format!("{first} ({count} times: also {})", places.join(", ")),
        }
    };
    groups.into_iter().map(line).collect()
}
