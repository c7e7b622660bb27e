//! Puts many wrong wordings into one copy of the code, because a build takes minutes.
//!
//! A function gets a copy of its body for each change in it, and asks which one to run.

use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The variable of the environment that has the name of the change that is turned on.
pub(super) const SWITCH: &str = "TOMBOLO_MUTANT";

/// A replacement of a text that occurs once in a file, inside the body of a function.
pub(super) struct Change {
    pub(super) name: &'static str,
    /// The file, from the root of the workspace.
    pub(super) file: PathBuf,
    pub(super) right: &'static str,
    pub(super) wrong: &'static str,
}

/// Returns the new text of each file that has a change.
pub(super) fn plant(
    root: &Path,
    changes: impl Iterator<Item = Change>,
) -> Result<BTreeMap<PathBuf, String>> {
    let mut files = BTreeMap::<_, Vec<_>>::new();
    for change in changes {
        files.entry(change.file.clone()).or_default().push(change);
    }
    let planted = files.into_iter().map(|(file, changes)| {
        let name = || file.display().to_string();
        let text = fs::read_to_string(root.join(&file)).with_context(name)?;
        let text = with_changes(text, &changes).with_context(name)?;
        Ok((file, text))
    });
    planted.collect()
}

fn with_changes(mut text: String, changes: &[Change]) -> Result<String> {
    let mut bodies = BTreeMap::<_, String>::new();
    for Change { name, right, wrong, .. } in changes {
        let found: Vec<_> = text.match_indices(right).map(|(at, _)| at..at + right.len()).collect();
        let times = found.len();
        ensure!(times == 1, "{name:?}: its text is there {times} times; write it anew");
        let body = body_around(&text, &found[0]);
        let body = body.with_context(|| format!("{name:?}: its text is not inside a function"))?;
        let changed = text[body.clone()].replace(right, wrong);
        let arm = format!("{name:?} => {{{changed}}}");
        bodies.entry((body.start, body.end)).or_default().push_str(&arm);
    }
    for ((start, end), arms) in bodies.into_iter().rev() {
        let body = format!("match turned_on() {{ {arms} _ => {{{}}} }}", &text[start..end]);
        text.replace_range(start..end, &body);
    }
    // The core is `no_std`.
    Ok(format!(
        "{text}
        fn turned_on() -> &'static str {{
            extern crate std;
            static NAME: std::sync::OnceLock<std::string::String> = std::sync::OnceLock::new();
            NAME.get_or_init(|| std::env::var({SWITCH:?}).unwrap_or_default())
        }}"
    ))
}

/// Finds the inside of the braces of the outermost function around `place`, in formatted code.
fn body_around(text: &str, place: &Range<usize>) -> Option<Range<usize>> {
    text[..place.start].match_indices("fn ").find_map(|(at, _)| {
        let before = text[..at].rsplit('\n').next()?;
        let is_modifier =
            |word: &str| ["pub", "crate::", "async"].iter().any(|it| word.starts_with(it));
        let indent = &before[..before.len() - before.trim_start().len()];
        let start = at + text[at..].find("{\n")? + 1;
        let end = start + text[start..].find(&format!("\n{indent}}}"))? + 1;
        let has_body = !text[at..start].lines().any(|line| line.ends_with([';', '}']));
        let is_around = start <= place.start && place.end <= end;
        (before.split_whitespace().all(is_modifier) && has_body && is_around).then_some(start..end)
    })
}
