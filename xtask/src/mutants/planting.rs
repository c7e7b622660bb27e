//! Adds all mutants to one copy of the source, because a build for each would take minutes.
//!
//! A function gets one copy of its body for each of its mutants, and chooses among them at run
//! time. For example, a mutant `off-by-one` that replaces `<` by `<=` turns the body `a < b` into:
//!
//! ```text
//! match active_mutant() { "off-by-one" => { a <= b } _ => { a < b } }
//! ```
//!
//! `active_mutant` returns the value of the environment variable [`SWITCH`]. If that is not set,
//! the binary behaves like one without mutants.

use super::list::{MUTANT_LIST, Mutant};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The environment variable that names the mutant to switch on.
pub(super) const SWITCH: &str = "TOMBOLO_MUTANT";

/// Returns the new text of each file that has a mutant.
pub(super) fn plant(root: &Path, mutants: &[Mutant]) -> Result<BTreeMap<PathBuf, String>> {
    let mut files = BTreeMap::<_, Vec<_>>::new();
    for mutant in mutants {
        files.entry(mutant.file.clone()).or_default().push(mutant);
    }
    let planted = files.into_iter().map(|(file, mutants)| {
        let name = || format!("cannot apply a mutant of {MUTANT_LIST} to {}", file.display());
        let text = fs::read_to_string(root.join(&file)).with_context(name)?;
        let text = with_mutants(text, &mutants).with_context(name)?;
        Ok((file, text))
    });
    planted.collect()
}

fn with_mutants(mut text: String, mutants: &[&Mutant]) -> Result<String> {
    let mut bodies = BTreeMap::<_, String>::new();
    for Mutant { name, original, mutated, .. } in mutants {
        let found: Vec<_> = text.match_indices(original.as_str()).map(|(at, _)| at).collect();
        let times = found.len();
        ensure!(times == 1, "{name}: `original` occurs {times} times; make it match one place");
        let body = body_around(&text, &(found[0]..found[0] + original.len()));
        let body = body.with_context(|| format!("{name}: `original` is not inside a function"))?;
        let changed = text[body.clone()].replace(original.as_str(), mutated);
        let arm = format!("{name:?} => {{{changed}}}");
        bodies.entry((body.start, body.end)).or_default().push_str(&arm);
    }
    for ((start, end), arms) in bodies.into_iter().rev() {
        let body = format!("match active_mutant() {{ {arms} _ => {{{}}} }}", &text[start..end]);
        text.replace_range(start..end, &body);
    }
    // The core is `no_std`.
    Ok(format!(
        "{text}
        fn active_mutant() -> &'static str {{
            extern crate std;
            static NAME: std::sync::OnceLock<std::string::String> = std::sync::OnceLock::new();
            NAME.get_or_init(|| std::env::var({SWITCH:?}).unwrap_or_default())
        }}"
    ))
}

/// Finds the inside of the braces of the outermost function around `range`, in formatted code.
fn body_around(text: &str, range: &Range<usize>) -> Option<Range<usize>> {
    text[..range.start].match_indices("fn ").find_map(|(at, _)| {
        let before = text[..at].rsplit('\n').next()?;
        let is_modifier =
            |word: &str| ["pub", "crate::", "async"].iter().any(|it| word.starts_with(it));
        let indent = &before[..before.len() - before.trim_start().len()];
        let start = at + text[at..].find("{\n")? + 1;
        let end = start + text[start..].find(&format!("\n{indent}}}"))? + 1;
        let has_body = !text[at..start].lines().any(|line| line.ends_with([';', '}']));
        let is_around = start <= range.start && range.end <= end;
        (before.split_whitespace().all(is_modifier) && has_body && is_around).then_some(start..end)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::list::read_mutants;
    use crate::mutants::repository_root;

    #[test]
    fn every_mutant_matches_one_place_in_the_source() {
        plant(repository_root(), &read_mutants(repository_root()).unwrap()).unwrap();
    }
}
