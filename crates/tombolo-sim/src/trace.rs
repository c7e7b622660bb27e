//! The events of a schedule as text, for debugging a violation.

/// An event of a schedule.
#[derive(Clone, Debug)]
pub struct TraceLine {
    /// The true simulated time, in milliseconds.
    pub now: u64,
    /// The nodes involved, the acting one first.
    pub involved: Vec<usize>,
    /// Description of the event.
    pub text: String,
}

/// A log of events. It is optional, because formatting the events takes longer than playing them.
#[derive(Default, Debug)]
pub struct Trace {
    lines: Option<Vec<TraceLine>>,
    /// Short names for the long numbers in the core's debug output.
    names: Vec<(String, String)>,
}

impl Trace {
    /// Creates a trace that keeps all events, or none.
    pub fn new(wanted: bool) -> Trace {
        Trace { lines: wanted.then(Vec::new), names: Vec::new() }
    }

    /// Tests if events are kept.
    pub fn is_wanted(&self) -> bool {
        self.lines.is_some()
    }

    /// Prints `short` instead of `long` from now on.
    pub fn name(&mut self, long: String, short: String) {
        if self.lines.is_some() {
            self.names.push((long, short));
        }
    }

    /// Returns `text` with the short names.
    pub fn readable(&self, text: &str) -> String {
        let mut text = text.to_string();
        for (long, short) in &self.names {
            // The core prints processes and tables as long numbers.
            text = text.replace(long.as_str(), short);
        }
        text
    }

    /// Adds an event. `text` is called only if events are kept.
    pub fn record(&mut self, now: u64, involved: &[usize], text: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(TraceLine { now, involved: involved.to_vec(), text: text() });
        }
    }

    /// Returns all events.
    pub fn lines(&self) -> &[TraceLine] {
        self.lines.as_deref().unwrap_or_default()
    }

    /// Returns the last events that involve one of `involved`, or any node if `involved` is empty.
    pub fn last(&self, involved: &[usize], limit: usize) -> Vec<&TraceLine> {
        let concerned = |line: &&TraceLine| {
            involved.is_empty()
                || line.involved.iter().any(|node_index| involved.contains(node_index))
        };
        let mut last: Vec<&TraceLine> =
            self.lines().iter().rev().filter(concerned).take(limit).collect();
        // The search ran backwards, so restore the chronological order.
        last.reverse();
        last
    }
}

impl std::fmt::Display for TraceLine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<String> =
            self.involved.iter().map(|node_index| format!("n{node_index}")).collect();
        write!(f, "{:>6} ms {:<6} {}", self.now, names.join(">"), self.text)
    }
}
