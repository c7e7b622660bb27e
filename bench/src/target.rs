//! Targets, and their comparison with the results.

use crate::sample::{Metric, Sample, spread};

/// A line in the table of targets: a number of Tombolo, a number of a peer, and the required ratio.
#[derive(Clone, Debug)]
pub struct Target {
    /// Number of the target in the report, such as "11".
    pub row: &'static str,
    /// Short description of the comparison.
    pub what: &'static str,
    /// Metric that is compared.
    pub metric: Metric,
    /// Load under which both were measured.
    pub load: String,
    /// Name of our subject.
    pub ours: &'static str,
    /// The number that ours is compared with.
    pub peer: Peer,
    /// Condition for meeting the target.
    pub rule: Rule,
}

/// The number that ours is compared with.
#[derive(Clone, Debug)]
pub enum Peer {
    /// Another subject of the same run.
    Subject(&'static str),
    /// A published figure from another machine. The ratio is only a rough indication.
    Figure {
        /// The figure, in the metric's unit.
        value: f64,
        /// Subject of the figure, and place and time of its measurement.
        source: &'static str,
    },
    /// A published figure from another machine, scaled to this one. The factor is the speed of a
    /// yardstick that was measured on both machines under the same load.
    Scaled {
        /// The published figure, in the metric's unit.
        value: f64,
        /// Subject of the figure, and place and time of its measurement.
        source: &'static str,
        /// Subject of this run with the same row, load and metric that was also measured on the
        /// other machine.
        yardstick: &'static str,
        /// Figure of the yardstick on the other machine.
        published: f64,
    },
    /// No peer. The rule concerns our number alone.
    None,
}

/// Condition for meeting a target.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Rule {
    /// At least this multiple of the peer's number.
    AtLeast(f64),
    /// At most this multiple of the peer's number.
    AtMost(f64),
    /// At most this number, in the metric's unit.
    AtMostAbsolute(f64),
}

/// Result of a target.
#[derive(Clone, PartialEq, Debug)]
pub struct TargetResult {
    /// Our median, if it was measured.
    pub ours: Option<f64>,
    /// Number of the peer, if it was measured or published.
    pub peer: Option<f64>,
    /// Our number divided by the peer's, or by the limit if there is no peer.
    pub ratio: Option<f64>,
    /// True if the target was met. A number that was not measured misses its target.
    pub met: bool,
}

impl Peer {
    fn value(&self, target: &Target, samples: &[Sample]) -> Option<f64> {
        let median = |subject: &str| median(samples, target, subject);
        match self {
            Peer::Subject(subject) => median(subject),
            // As it was published, because nothing was measured on both machines.
            Peer::Figure { value, .. } => Some(*value),
            Peer::Scaled { value, yardstick, published, .. } => {
                // The figure changes by the same factor as the yardstick between the two machines.
                Some(value * median(yardstick)? / published)
            }
            Peer::None => None,
        }
    }
}

impl Target {
    /// Compares the medians of `samples`.
    pub fn evaluate(&self, samples: &[Sample]) -> TargetResult {
        let ours = median(samples, self, self.ours);
        let peer = self.peer.value(self, samples);
        let reference = match self.rule {
            Rule::AtMostAbsolute(limit) => Some(limit),
            Rule::AtLeast(_) | Rule::AtMost(_) => peer,
        };
        // A number that is missing on either side leaves the target missed.
        let ratio = ours.zip(reference).map(|(ours, reference)| ours / reference);
        let met = ratio.is_some_and(|ratio| match self.rule {
            Rule::AtLeast(times) => ratio >= times,
            Rule::AtMost(times) => ratio <= times,
            Rule::AtMostAbsolute(_) => ratio <= 1.0,
        });
        TargetResult { ours, peer, ratio, met }
    }
}

fn median(samples: &[Sample], target: &Target, subject: &str) -> Option<f64> {
    spread(samples, target.row, &target.load, subject, target.metric).map(|spread| spread.median)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sample::SampleBuilder;

    fn target(peer: Peer, rule: Rule) -> Target {
        let metric = Metric::PerSecond;
        let load = "64".to_owned();
        Target { row: "4", what: "rate", metric, load, ours: "we", peer, rule }
    }

    fn measured(subject: &str, values: &[f64]) -> Vec<Sample> {
        let all = values.iter().fold(SampleBuilder::of("4", "64", subject), |all, &value| {
            all.with(Metric::PerSecond, value)
        });
        all.samples()
    }

    #[test]
    fn medians_are_compared_with_a_subject_of_the_run() {
        let samples = [measured("we", &[90.0, 100.0, 500.0]), measured("they", &[10.0])].concat();
        let result = target(Peer::Subject("they"), Rule::AtLeast(10.0)).evaluate(&samples);
        assert_eq!(result.ratio, Some(10.0));
        assert!(result.met);
        assert!(!target(Peer::Subject("they"), Rule::AtLeast(10.1)).evaluate(&samples).met);
        assert!(!target(Peer::Subject("they"), Rule::AtMost(9.9)).evaluate(&samples).met);
        assert!(target(Peer::Subject("they"), Rule::AtMost(10.0)).evaluate(&samples).met);
    }

    #[test]
    fn a_target_without_a_measurement_is_missed() {
        let samples = measured("we", &[90.0]);
        let result = target(Peer::Subject("they"), Rule::AtMost(1.0)).evaluate(&samples);
        assert_eq!(result, TargetResult { ours: Some(90.0), peer: None, ratio: None, met: false });
        assert!(!target(Peer::None, Rule::AtMostAbsolute(5.0)).evaluate(&[]).met);
    }

    #[test]
    fn a_figure_is_scaled_by_its_yardstick() {
        let scaled = Peer::Scaled { value: 80.0, source: "", yardstick: "rod", published: 50.0 };
        let samples = [measured("we", &[400.0]), measured("rod", &[25.0])].concat();
        let result = target(scaled, Rule::AtLeast(10.0)).evaluate(&samples);
        assert_eq!(result.peer, Some(40.0));
        assert!(result.met);
        let figure = Peer::Figure { value: 80.0, source: "" };
        assert_eq!(target(figure, Rule::AtLeast(5.0)).evaluate(&samples).ratio, Some(5.0));
    }

    #[test]
    fn a_limit_needs_no_peer() {
        let samples = measured("we", &[20.0]);
        assert!(target(Peer::None, Rule::AtMostAbsolute(20.0)).evaluate(&samples).met);
        assert!(!target(Peer::None, Rule::AtMostAbsolute(19.0)).evaluate(&samples).met);
    }
}
