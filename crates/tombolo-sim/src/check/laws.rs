//! Tests of each [`Law`] on pairs and triples of the values that the user gave.
//!
//! These tests call the conflict function directly, without a cluster. For example, with three
//! concurrent values `a`, `b` and `c`, one node may resolve `a` and `b` first, and another node `b`
//! and `c`. So the test of [`Law::Associative`] compares the results of both orders.

use super::{Associativity, CheckSettings, CheckedResolver, Law, LawBroken, TestSibling};
use tombolo_store::Resolution;

/// The user's conflict function, wrapped so that a panic returns `None`.
type Function<'a> = &'a dyn Fn(&[u8], &[TestSibling]) -> Option<Resolution>;

/// The key that the conflict function is called with. Any key works, because the laws must hold for
/// all keys.
const KEY: &[u8] = b"key";

/// Number of rounds after which a resolution that is resolved again must stop changing.
const MAX_RESOLUTIONS: usize = 8;

/// Largest number of warnings that are kept.
const MAX_WARNINGS: usize = 10;

pub(super) fn check(
    function: Function<'_>,
    settings: &CheckSettings,
    checked: &mut CheckedResolver,
) -> Result<(), LawBroken> {
    let values: Vec<TestSibling> = (1..)
        .zip(&settings.values)
        .map(|(timestamp, value)| TestSibling {
            value: value.clone(),
            timestamp,
            is_resolution: false,
        })
        .collect();
    for a in &values {
        // Each value has a unique timestamp, so this skips the pair of a value with itself.
        for b in values.iter().filter(|b| b.timestamp != a.timestamp) {
            pair(function, a, b, checked)?;
        }
    }
    for a in &values {
        for b in values.iter().filter(|b| b.timestamp > a.timestamp) {
            for c in values.iter().filter(|c| c.timestamp > b.timestamp) {
                triple(function, [a, b, c], settings, checked)?;
            }
        }
    }
    bounded(function, &values)
}

fn call_function(
    function: Function<'_>,
    siblings: &[TestSibling],
) -> Result<Resolution, LawBroken> {
    let resolution = function(KEY, siblings);
    resolution.ok_or_else(|| broken(Law::Total, format!("it panicked at {}", shown(siblings))))
}

fn pair(
    function: Function<'_>,
    a: &TestSibling,
    b: &TestSibling,
    checked: &mut CheckedResolver,
) -> Result<(), LawBroken> {
    let both = [a.clone(), b.clone()];
    let resolution = call_function(function, &both)?;
    let again = call_function(function, &both)?;
    if resolution != again {
        let text = format!("{} gave {resolution:?}, then {again:?}", shown(&both));
        return Err(broken(Law::Deterministic, text));
    }
    // Try the same values with their timestamps swapped.
    let exchanged = [
        TestSibling { timestamp: b.timestamp, ..a.clone() },
        TestSibling { timestamp: a.timestamp, ..b.clone() },
    ];
    let turned = call_function(function, &exchanged)?;
    if resolution != turned {
        let text = format!("{} gave {resolution:?}, in the other order {turned:?}", shown(&both));
        warn(checked, Law::Commutative, text);
    }
    // A delete, or keeping both siblings, leaves no resolution that could be resolved again.
    let Resolution::Value(value) = resolution else { return Ok(()) };
    for with in [a, b] {
        settles(function, value.clone(), a.timestamp.max(b.timestamp) + 1, with)?;
    }
    let resolved =
        TestSibling { value, timestamp: a.timestamp.max(b.timestamp) + 1, is_resolution: true };
    // Two leaders may resolve one conflict, and their resolutions meet later.
    let twice =
        [resolved.clone(), TestSibling { timestamp: resolved.timestamp + 1, ..resolved.clone() }];
    let resolution = call_function(function, &twice)?;
    if matches!(&resolution, Resolution::Value(value) if *value != resolved.value) {
        let text =
            format!("resolving a result with itself, {}, gave {resolution:?}", shown(&twice));
        return Err(broken(Law::Idempotent, text));
    }
    Ok(())
}

/// Tests that a resolution stops changing when it is repeatedly resolved with one of its inputs.
fn settles(
    function: Function<'_>,
    value: Vec<u8>,
    timestamp: u64,
    with: &TestSibling,
) -> Result<(), LawBroken> {
    let mut resolved = TestSibling { value, timestamp, is_resolution: true };
    for _ in 0..MAX_RESOLUTIONS {
        match call_function(function, &[with.clone(), resolved.clone()])? {
            // Each resolution is a new write, which meets the same value again.
            Resolution::Value(value) if value != resolved.value => {
                resolved =
                    TestSibling { value, timestamp: resolved.timestamp + 1, is_resolution: true };
            }
            _ => return Ok(()),
        }
    }
    let text =
        format!("with {:?} again and again it came to {}", text_of(with), text_of(&resolved));
    Err(broken(Law::Idempotent, text))
}

fn triple(
    function: Function<'_>,
    [a, b, c]: [&TestSibling; 3],
    settings: &CheckSettings,
    checked: &mut CheckedResolver,
) -> Result<(), LawBroken> {
    let all = [a, b, c];
    // Called only to detect a panic: so far the function has not been given three siblings.
    call_function(function, &all.map(Clone::clone))?;
    if settings.associativity == Associativity::Ignored {
        return Ok(());
    }
    // The network decides which two of the three values meet first.
    let left = match combined(function, a, b)? {
        Some(ab) => call_function(function, &[ab, c.clone()])?,
        None => return Ok(()),
    };
    let right = match combined(function, b, c)? {
        Some(bc) => call_function(function, &[a.clone(), bc])?,
        None => return Ok(()),
    };
    if left != right {
        let text = format!("of {}: {left:?}, or else {right:?}", shown(&all.map(Clone::clone)));
        if settings.associativity == Associativity::Required {
            return Err(broken(Law::Associative, text));
        }
        warn(checked, Law::Associative, text);
    }
    Ok(())
}

/// Resolves two values, and gives the result the later of their timestamps. Returns `None` if the
/// function deletes the key or keeps both.
fn combined(
    function: Function<'_>,
    a: &TestSibling,
    b: &TestSibling,
) -> Result<Option<TestSibling>, LawBroken> {
    let resolution = call_function(function, &[a.clone(), b.clone()])?;
    let Resolution::Value(value) = resolution else { return Ok(None) };
    Ok(Some(TestSibling { value, timestamp: a.timestamp.max(b.timestamp), is_resolution: true }))
}

/// Tests that a resolution stops growing when it is repeatedly resolved with all values.
fn bounded(function: Function<'_>, values: &[TestSibling]) -> Result<(), LawBroken> {
    let Some(first) = values.first() else { return Ok(()) };
    let mut resolved = first.clone();
    let mut after = Vec::new();
    // A bounded value reaches its final size in the first half of the rounds. The second half
    // detects further growth.
    for _ in 0..2 * MAX_RESOLUTIONS {
        for with in values {
            let timestamp = resolved.timestamp + 1;
            if let Resolution::Value(value) =
                call_function(function, &[with.clone(), resolved.clone()])?
            {
                resolved = TestSibling { value, timestamp, is_resolution: true };
            }
        }
        after.push(resolved.value.len());
    }
    // `after` has a length for each of the 2 * `MAX_RESOLUTIONS` rounds.
    let some = after[MAX_RESOLUTIONS - 1];
    let many = after[2 * MAX_RESOLUTIONS - 1];
    if many > some {
        let text =
            format!("{some} bytes after {MAX_RESOLUTIONS} rounds, {many} after twice as many");
        return Err(broken(Law::Bounded, text));
    }
    Ok(())
}

fn warn(checked: &mut CheckedResolver, law: Law, text: String) {
    if checked.warnings.len() < MAX_WARNINGS {
        checked.warnings.push(broken(law, text).to_string());
    }
}

fn broken(law: Law, text: String) -> LawBroken {
    LawBroken { law, seed: None, text }
}

fn shown(siblings: &[TestSibling]) -> String {
    let texts: Vec<String> = siblings.iter().map(|one| format!("{:?}", text_of(one))).collect();
    texts.join(" and ")
}

fn text_of(sibling: &TestSibling) -> String {
    String::from_utf8_lossy(&sibling.value).into_owned()
}
