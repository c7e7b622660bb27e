//! `tombolo try-function`: tests that a Lua conflict function makes the nodes converge.
//!
//! Nodes may see concurrent values in different orders. With three sides of a partition, one node
//! may compute `f(f(a, b), c)`, and another `f(a, f(b, c))`. A node may also merge a result with
//! one of its inputs again. The nodes only agree if the function obeys three laws:
//!
//! - *order*: `f(a, b) = f(b, a)`
//! - *grouping*: `f(a, b, c) = f(f(a, b), c) = f(a, f(b, c))`
//! - *repeats*: `f(f(a, b), a) = f(a, b)`
//!
//! The command tries all pairs and triples of the sample values. That can find a counterexample,
//! but is no proof.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;
use tombolo_io::disk;
use tombolo_redis::lua::{Library, resolve_conflict};

use crate::exit::{Exit, status_of};
use crate::terminal::print_line;
use crate::usage_error::UsageError;

/// Arguments of `tombolo try-function`.
#[derive(Args, Debug)]
pub struct TryFunctionArgs {
    /// File with the Lua library, in the format of FUNCTION LOAD.
    pub file: PathBuf,
    /// The name of the function.
    pub function: String,
    /// 2 to 20 sample values; all their pairs and triples are tested.
    #[arg(required = true, num_args = 2..=20)]
    pub values: Vec<String>,
    /// The key that the function is called with.
    #[arg(long, default_value = "key")]
    pub key: String,
}

/// A value, or `None` for a deleted key, with the expression that has made it.
#[derive(Clone)]
struct Term {
    value: Option<Vec<u8>>,
    text: String,
}

type MergeFn<'m> = &'m dyn Fn(&[&Term]) -> Result<Term, String>;

/// Runs `tombolo try-function`.
pub fn run(args: &TryFunctionArgs) -> Exit {
    let TryFunctionArgs { file, function, values, key } = args;
    let source =
        disk::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let library = Library::load(source.as_bytes(), None).map_err(UsageError)?;
    if !library.functions.iter().any(|it| it.name.eq_ignore_ascii_case(function)) {
        return Err(UsageError(format!("the library has no function {function:?}")).into());
    }
    let merge = |terms: &[&Term]| {
        let texts: Vec<_> = terms.iter().map(|term| term.text.as_str()).collect();
        let text = format!("{function}({})", texts.join(", "));
        // Do as a node does: ignore deletes if there are other values, and do not call the function
        // for equal values.
        let values: Vec<_> = terms.iter().filter_map(|term| term.value.as_deref()).collect();
        let value = match values.iter().all(|value| *value == values[0]) {
            true => Ok(values.first().map(|value| value.to_vec())),
            false => resolve_conflict(source.as_bytes(), function, key.as_bytes(), &values),
        };
        value.map_err(|cause| format!("{text} {cause}")).map(|value| Term { value, text })
    };
    let terms: Vec<_> =
        values.iter().map(|it| Term { value: Some(it.clone().into()), text: it.clone() }).collect();
    let mut obeys_all_laws = true;
    for (law, counterexample) in broken_laws(&terms, &merge) {
        obeys_all_laws &= counterexample.is_none();
        print_line(format!(
            "{law}: {}",
            counterexample.as_deref().unwrap_or("holds for these values")
        ));
    }
    Ok(status_of(obeys_all_laws))
}

/// Returns each law with the first example that breaks it.
fn broken_laws(terms: &[Term], merge: MergeFn<'_>) -> [(&'static str, Option<String>); 3] {
    let pairs = || terms.iter().flat_map(|a| terms.iter().map(move |b| (a, b)));
    let pairs = || pairs().filter(|(a, b)| a.value != b.value);
    let order = |(a, b)| check_equal(&merge(&[a, b])?, &merge(&[b, a])?);
    let repeats = |(a, b)| {
        let both = merge(&[a, b])?;
        check_equal(&both, &merge(&[&both, a])?)?;
        check_equal(&both, &merge(&[b, &both])?)
    };
    let grouping = |((a, b), c)| {
        let all = merge(&[a, b, c])?;
        check_equal(&all, &merge(&[&merge(&[a, b])?, c])?)?;
        check_equal(&all, &merge(&[a, &merge(&[b, c])?])?)
    };
    let triples = pairs().flat_map(|pair| terms.iter().map(move |c| (pair, c)));
    [
        ("order", pairs().try_for_each(order).err()),
        ("grouping", triples.into_iter().try_for_each(grouping).err()),
        ("repeats", pairs().try_for_each(repeats).err()),
    ]
}

fn check_equal(one: &Term, other: &Term) -> Result<(), String> {
    let shown = |term: &Term| match &term.value {
        Some(value) => format!("{} is {}", term.text, String::from_utf8_lossy(value)),
        None => format!("{} deletes the key", term.text),
    };
    if one.value == other.value {
        Ok(())
    } else {
        Err(format!("{}, but {}", shown(one), shown(other)))
    }
}
