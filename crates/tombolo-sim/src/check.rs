//! Lets users test their own conflict functions.
//!
//! Nodes converge only if the function obeys some laws. For example, two leaders may resolve the
//! same conflict, and their results then conflict in turn. A function that adds its inputs would
//! double the value. `check_resolver` first tests each law directly on sample values, and then runs
//! the function in simulated clusters with partitions and crashes.

mod laws;

use crate::config::Config;
use crate::coverage::Situation;
use crate::policies::{ConflictFn, Decision};
use crate::rng::Rng;
use crate::run::run_in;
use crate::world::World;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use tombolo_core::{Entry, Millis};
use tombolo_data::time::moment;
use tombolo_store::{Resolution, Resolver, Sibling};

/// A value as the law checks and the simulator pass it to the conflict function.
#[derive(Clone, PartialEq, Eq, Debug)]
struct TestSibling {
    value: Vec<u8>,
    /// The logical time of the write. Higher is later.
    timestamp: u64,
    /// True if the value is the resolution of an earlier conflict.
    is_resolution: bool,
}

/// Treatment of a conflict function that is not associative. In a three-way conflict, the result of
/// such a function depends on the order in which the values meet. All nodes still agree on one
/// value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Associativity {
    /// Report a lack of associativity as a broken law.
    Required,
    /// Report a lack of associativity in [`CheckedResolver::warnings`].
    #[default]
    Warned,
    /// Do not test associativity.
    Ignored,
}

/// Settings of [`check_resolver`].
#[derive(Clone, Debug)]
pub struct CheckSettings {
    /// Typical inputs of the conflict function: 3 to 12 values, as different as possible.
    pub values: Vec<Vec<u8>>,
    /// Number of random schedules to play. Default: 200.
    pub schedules: u64,
    /// Seed of the first schedule. Default: 1.
    pub first_seed: u64,
    /// Number of random steps in each schedule. Default: 300.
    pub steps: usize,
    /// Treatment of a function for which `resolve(resolve(a, b), c)` differs from `resolve(a,
    /// resolve(b, c))`.
    pub associativity: Associativity,
}

impl Default for CheckSettings {
    fn default() -> CheckSettings {
        let values = ["", "a", "b", "ab", "[1]", "[2]", "{\"n\":1}"];
        CheckSettings {
            values: values.iter().map(|value| value.as_bytes().to_vec()).collect(),
            schedules: 200,
            first_seed: 1,
            steps: 300,
            associativity: Associativity::default(),
        }
    }
}

/// Result of a successful check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckedResolver {
    /// Number of schedules that were played.
    pub schedules: u64,
    /// Number of schedules in which a result of the function was written at least once.
    pub resolved: u64,
    /// Number of results of the function that were written, in all schedules together.
    pub resolutions: u64,
    /// Properties of the function that are allowed but may surprise its author.
    pub warnings: Vec<String>,
}

/// A law that a conflict function must keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Law {
    /// The conflict function never panics.
    Total,
    /// Equal siblings give an equal result in every call.
    Deterministic,
    /// The result does not depend on which value was written later. A function that uses the time
    /// breaks this law, which is allowed and reported in [`CheckedResolver::warnings`].
    Commutative,
    /// A result that is resolved again, with itself or with its inputs, stops changing.
    Idempotent,
    /// The result for three values does not depend on which two are resolved first.
    Associative,
    /// A result that is repeatedly resolved with the same values stops growing.
    Bounded,
    /// In the simulator all nodes end with equal tables, and only values that the function
    /// discarded are missing.
    Converges,
}

/// Error of [`check_resolver`]: the function breaks a law.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LawBroken {
    /// The broken law.
    pub law: Law,
    /// Seed of a schedule that shows the violation, if it was found by the simulator. Set
    /// [`first_seed`](CheckSettings::first_seed) to this seed to play that schedule first.
    pub seed: Option<u64>,
    /// Description of the violation, with the values that show it.
    pub text: String,
}

impl fmt::Display for LawBroken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let must = match self.law {
            Law::Total => "must not panic",
            Law::Deterministic => "must return the same result for the same siblings",
            Law::Commutative => "depends on which value was written later",
            Law::Idempotent => "must reach a fixed point when its results are resolved again",
            Law::Associative => "must not depend on which conflict is resolved first",
            Law::Bounded => "must not let values grow without bound",
            Law::Converges => "must let all nodes converge",
        };
        write!(f, "the resolver {must}: {}", self.text)?;
        self.seed.map_or(Ok(()), |seed| write!(f, " (seed {seed})"))
    }
}

impl std::error::Error for LawBroken {}

/// Tests a conflict function: first each law on the given values, then random schedules in which
/// the network partitions, nodes crash, clocks differ and the leader changes.
///
/// # Errors
///
/// Returns the first law that the function breaks, with the values or the seed that show it.
///
/// ```
/// use tombolo_sim::{CheckSettings, Resolution, Sibling, check_resolver};
///
/// // The union of lists of words; the very function that a node is given.
/// fn union(_key: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
///     let all = siblings.iter().flat_map(|sibling| sibling.value.split(|byte| *byte == b' '));
///     let mut words: Vec<&[u8]> = all.filter(|word| !word.is_empty()).collect();
///     words.sort_unstable();
///     words.dedup();
///     Resolution::Value(words.join(&b' '))
/// }
///
/// let values = ["apple", "pear", "apple plum", "fig"].map(|words| words.as_bytes().to_vec());
/// let settings =
///     CheckSettings { values: values.to_vec(), schedules: 20, ..CheckSettings::default() };
/// let checked = check_resolver(union, &settings).expect("a union keeps every law");
/// assert!(checked.resolutions > 0 && checked.warnings.is_empty());
/// ```
pub fn check_resolver(
    resolver: impl Resolver,
    settings: &CheckSettings,
) -> Result<CheckedResolver, LawBroken> {
    let mut checked = CheckedResolver::default();
    let resolver = Rc::new(resolver);
    // Check the laws first: a broken law names the values at fault, a failed schedule only a seed.
    laws::check(&|key, siblings| call_resolver(&*resolver, key, siblings), settings, &mut checked)?;
    let conflict_fn: ConflictFn = Rc::new(move |key, entries| {
        let siblings: Vec<TestSibling> = entries.iter().map(written).collect();
        match call_resolver(&*resolver, key, &siblings) {
            Some(Resolution::Value(value)) => Decision::Value(value),
            Some(Resolution::Delete) => Decision::Delete,
            Some(Resolution::KeepBoth) => Decision::KeepBoth,
            // A real node leaves the conflict unresolved after a panic, for an operator to decide.
            None => Decision::Unresolved("the resolver panicked".to_string()),
        }
    });
    for seed in settings.first_seed..settings.first_seed + settings.schedules {
        let mut rng = Rng::new(seed);
        // The seed also determines the parameters, so that it reproduces the whole schedule.
        let config = Config::for_resolver(&mut rng, settings.steps, &settings.values);
        let mut world: World = World::new(config, rng, false);
        world.resolver = Some(Rc::clone(&conflict_fn));
        let result = run_in(world, seed);
        if let Some(failure) = result.failure {
            let text = failure.violation.to_string();
            return Err(LawBroken { law: Law::Converges, seed: Some(seed), text });
        }
        let (resolutions, resolved) = result.counts.situations.of(Situation::ConflictResolved);
        checked.schedules += 1;
        checked.resolutions += resolutions;
        checked.resolved += resolved;
    }
    Ok(checked)
}

/// Calls the function with siblings, the newest last. Returns `None` if it panics.
fn call_resolver(
    resolver: &impl Resolver,
    key: &[u8],
    siblings: &[TestSibling],
) -> Option<Resolution> {
    let mut siblings: Vec<Sibling<'_>> = siblings
        .iter()
        .map(|one| Sibling {
            value: &one.value,
            written: moment(Millis(one.timestamp)),
            expires: None,
            is_resolution: one.is_resolution,
        })
        .collect();
    siblings.sort_by_key(|sibling| sibling.written);
    // Catch a panic: it breaks `Law::Total`, but must not abort the check.
    catch_unwind(AssertUnwindSafe(|| resolver.resolve(key, &siblings))).ok()
}

fn written(entry: &Entry) -> TestSibling {
    TestSibling {
        value: entry.value.as_deref().unwrap_or_default().to_vec(),
        timestamp: entry.timestamp.0,
        is_resolution: entry.meta.is_resolution,
    }
}
