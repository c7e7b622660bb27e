//! Samples: measured numbers with their metric, load and subject.
//!
//! For example, one [`Sample`] says that the subject "Tombolo" reached 500,000 operations per
//! second under the load "64 writers on one node". Every round yields such a sample, and [`Spread`]
//! reduces them to a median and a range.

/// A metric. The report has its columns in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Metric {
    /// Operations or records per second.
    PerSecond,
    /// Median latency.
    P50,
    /// 99th percentile of the latency.
    P99,
    /// 99.9th percentile of the latency.
    P999,
    /// Latency of the slowest operation.
    Max,
    /// Median latency as a multiple of the floor, the one-byte round trip measured just before.
    Floors,
    /// Duration of the whole operation.
    Millis,
    /// Longest time that a writer was blocked.
    LongestGap,
    /// Bytes sent over the network.
    MegaBytes,
    /// Peak memory of a process, beyond its memory before.
    ExtraMegaBytes,
    /// Memory for each record.
    BytesPerRecord,
    /// Bytes sent for each operation.
    BytesPerOp,
    /// Duration of one operation within one thread.
    NanosPerOp,
    /// CPU time, user and system, of all processes together.
    CpuNanosPerOp,
    /// System calls that send.
    SendsPerOp,
    /// System calls that receive.
    ReceivesPerOp,
    /// All system calls.
    SystemCallsPerOp,
    /// Allocations, of all processes together.
    AllocationsPerOp,
    /// Number of times that a thread was taken off its CPU before it had to wait.
    InvoluntarySwitchesPerOp,
}

impl Metric {
    /// Returns the name of the column or axis.
    pub fn name(self) -> &'static str {
        match self {
            Metric::PerSecond => "per second",
            Metric::P50 => "p50",
            Metric::P99 => "p99",
            Metric::P999 => "p99.9",
            Metric::Max => "max",
            Metric::Floors => "p50 in floors",
            Metric::Millis => "time",
            Metric::LongestGap => "longest gap of a writer",
            Metric::MegaBytes => "on the network",
            Metric::ExtraMegaBytes => "extra memory",
            Metric::BytesPerRecord => "memory per record",
            Metric::BytesPerOp => "sent per op",
            Metric::NanosPerOp => "time per op",
            Metric::CpuNanosPerOp => "CPU per op",
            Metric::SendsPerOp => "sends per op",
            Metric::ReceivesPerOp => "receives per op",
            Metric::SystemCallsPerOp => "system calls per op",
            Metric::AllocationsPerOp => "allocations per op",
            Metric::InvoluntarySwitchesPerOp => "involuntary switches per op",
        }
    }

    /// Returns the unit, or an empty text if the name contains it.
    pub fn unit(self) -> &'static str {
        match self {
            Metric::P50 | Metric::P99 | Metric::P999 | Metric::Max => "µs",
            Metric::Millis | Metric::LongestGap => "ms",
            Metric::MegaBytes | Metric::ExtraMegaBytes => "MB",
            Metric::BytesPerRecord | Metric::BytesPerOp => "B",
            Metric::NanosPerOp | Metric::CpuNanosPerOp => "ns",
            _ => "",
        }
    }

    /// Returns name and unit.
    pub fn title(self) -> String {
        match self.unit() {
            "" => self.name().to_owned(),
            unit => format!("{}, {unit}", self.name()),
        }
    }
}

/// A number that was measured in a round.
#[derive(Clone, PartialEq, Debug)]
pub struct Sample {
    /// Number of the target that the sample belongs to, such as "11".
    pub row: &'static str,
    /// Name of the load, such as "64 writers on one node".
    pub load: String,
    /// Name of the measured software, such as "Tombolo" or "Mnesia sync_dirty".
    pub subject: String,
    /// The metric.
    pub metric: Metric,
    /// The number, in the metric's unit.
    pub value: f64,
}

/// A builder of samples with the same row, load and subject.
#[derive(Clone, Debug)]
pub struct SampleBuilder {
    row: &'static str,
    load: String,
    subject: String,
    samples: Vec<Sample>,
}

impl SampleBuilder {
    /// Creates a builder without samples.
    pub fn of(
        row: &'static str,
        load: impl Into<String>,
        subject: impl Into<String>,
    ) -> SampleBuilder {
        SampleBuilder { row, load: load.into(), subject: subject.into(), samples: Vec::new() }
    }

    /// Adds a sample.
    #[must_use]
    pub fn with(mut self, metric: Metric, value: f64) -> SampleBuilder {
        let row = self.row;
        let load = self.load.clone();
        let subject = self.subject.clone();
        self.samples.push(Sample { row, load, subject, metric, value });
        self
    }

    /// Returns the samples.
    pub fn samples(self) -> Vec<Sample> {
        self.samples
    }
}

/// Median and range of some values.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Spread {
    /// The median. For an even number of values it is the mean of the two in the middle.
    pub median: f64,
    /// The lowest value.
    pub min: f64,
    /// The highest value.
    pub max: f64,
    /// Number of values.
    pub count: usize,
}

impl Spread {
    /// Computes the spread. Returns `None` without values, or if one of them is NaN.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Spread> {
        let mut values: Vec<f64> = values.into_iter().collect();
        // NaN stands for a number that a node did not report.
        if values.is_empty() || values.iter().any(|value| value.is_nan()) {
            return None;
        }
        values.sort_by(f64::total_cmp);
        let half = values.len() / 2;
        let median = if values.len() % 2 == 1 {
            values[half]
        } else {
            f64::midpoint(values[half - 1], values[half])
        };
        let count = values.len();
        Some(Spread { median, min: values[0], max: values[count - 1], count })
    }
}

/// Returns the spread over all rounds for one row, load, subject and metric.
pub fn spread(
    samples: &[Sample],
    row: &str,
    load: &str,
    subject: &str,
    metric: Metric,
) -> Option<Spread> {
    let wanted = samples.iter().filter(|sample| {
        sample.metric == metric
            && sample.row == row
            && sample.load == load
            && sample.subject == subject
    });
    Spread::of(wanted.map(|sample| sample.value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle() {
        let odd = Spread::of([3.0, 1.0, 2.0]).unwrap();
        assert_eq!(odd, Spread { median: 2.0, min: 1.0, max: 3.0, count: 3 });
        assert_eq!(Spread::of([4.0, 1.0, 2.0, 8.0]).unwrap().median, 3.0);
        assert_eq!(Spread::of([]), None);
        assert_eq!(Spread::of([1.0, f64::NAN]), None);
    }

    #[test]
    fn a_spread_covers_only_the_selected_samples() {
        let one = SampleBuilder::of("3", "one", "a").with(Metric::P50, 1.0).with(Metric::P99, 9.0);
        let other = SampleBuilder::of("3", "one", "b").with(Metric::P50, 5.0);
        let samples = [one.samples(), other.samples()].concat();
        assert_eq!(spread(&samples, "3", "one", "a", Metric::P50).unwrap().max, 1.0);
        assert_eq!(spread(&samples, "3", "two", "a", Metric::P50), None);
    }
}
