//! Verdicts of a resolver that are prepared before the table is locked.
//!
//! A resolver may take long, or never return. Under a table's lock it would block all writers and
//! links. So a caller that reads keys under the lock first calls the resolver without the lock.
//! Under the lock the caller uses those verdicts, if the keys still hold the same siblings.

use crate::callback::policy::Verdict;
use std::cell::RefCell;
use std::collections::BTreeMap;
use tombolo_core::{Dot, EntryRef};

/// Verdicts of a resolver, by the siblings that they are about. Equal dots mean equal values, and a
/// resolver is a pure function of them.
type Answers = BTreeMap<Vec<Dot>, Verdict>;

enum Mode {
    /// Default mode: each read of siblings calls the resolver.
    Ask,
    /// The resolver is called once for each set of siblings, and its verdicts are cached.
    Keep(Answers),
    /// No resolver is called; only cached verdicts are used. `missed` is set if one was lacking.
    Locked { answers: Answers, missed: bool },
}

// The mode is thread-local because the store calls the policy in the middle of a read, with no
// argument for passing verdicts. The read and the policy run on the caller's thread.
thread_local! {
    static MODE: RefCell<Mode> = const { RefCell::new(Mode::Ask) };
}

/// Resolver verdicts that were computed before the table was locked.
#[derive(Default)]
pub(crate) struct Prepared(Answers);

/// Restores [`Mode::Ask`], also when a closure of the caller panics.
struct Reset;

impl Drop for Reset {
    fn drop(&mut self) {
        MODE.replace(Mode::Ask);
    }
}

/// Runs `look`, which reads keys, and caches the verdicts of the resolver calls that it causes.
pub(crate) fn prepare<R>(look: impl FnOnce() -> R) -> (Prepared, R) {
    MODE.replace(Mode::Keep(Answers::new()));
    let _reset = Reset;
    let result = look();
    match MODE.replace(Mode::Ask) {
        Mode::Keep(answers) => (Prepared(answers), result),
        _ => (Prepared::default(), result),
    }
}

/// Runs `look` without asking a resolver. The second result is true if no answer was missing.
pub(crate) fn without_asking<R>(prepared: &mut Prepared, look: impl FnOnce() -> R) -> (R, bool) {
    let answers = std::mem::take(&mut prepared.0);
    MODE.replace(Mode::Locked { answers, missed: false });
    let _reset = Reset;
    let result = look();
    let mut same = true;
    if let Mode::Locked { answers, missed } = MODE.replace(Mode::Ask) {
        // The caller may read the keys again under the same lock, and needs the answers once more.
        prepared.0 = answers;
        same = !missed;
    }
    (result, same)
}

/// Returns the verdict about siblings: a prepared one, or else that of `ask`. `None` if no resolver
/// may be asked now, and none was asked about these siblings before.
pub(crate) fn verdict(siblings: &[EntryRef<'_>], ask: impl FnOnce() -> Verdict) -> Option<Verdict> {
    let dots = || siblings.iter().map(|entry| entry.dot).collect::<Vec<Dot>>();
    let known = MODE.with_borrow_mut(|mode| match mode {
        Mode::Ask => None,
        Mode::Keep(answers) => answers.get(&dots()).cloned().map(Some),
        Mode::Locked { answers, missed } => {
            let known = answers.get(&dots()).cloned();
            // Tells the caller to release the lock, ask about these siblings, and try again.
            *missed |= known.is_none();
            Some(known)
        }
    });
    if let Some(known) = known {
        return known;
    }
    let verdict = ask();
    MODE.with_borrow_mut(|mode| {
        if let Mode::Keep(answers) = mode {
            answers.insert(dots(), verdict.clone());
        }
    });
    Some(verdict)
}
