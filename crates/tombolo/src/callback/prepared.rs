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
#[derive(Default)]
pub(crate) struct Prepared {
    verdicts: BTreeMap<Vec<Dot>, Verdict>,
    /// True while no resolver may be called.
    is_locked: bool,
    /// True if a verdict was lacking while no resolver could be called.
    missed: bool,
}

// The verdicts are thread-local because the store calls the policy in the middle of a read, with no
// argument for passing them. Without any, each read of siblings calls the resolver.
thread_local! {
    static PREPARED: RefCell<Option<Prepared>> = const { RefCell::new(None) };
}

/// Takes the verdicts back from the thread, also when a closure of the caller panics.
struct Lent<'p>(&'p mut Prepared);

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        *self.0 = PREPARED.take().unwrap_or_default();
    }
}

fn lend<R>(prepared: &mut Prepared, look: impl FnOnce() -> R) -> R {
    PREPARED.set(Some(std::mem::take(prepared)));
    let _lent = Lent(prepared);
    look()
}

/// Runs `look`, which reads keys, and keeps the verdicts of the resolver calls that it causes.
pub(crate) fn prepare<R>(look: impl FnOnce() -> R) -> (Prepared, R) {
    let mut prepared = Prepared::default();
    let result = lend(&mut prepared, look);
    (prepared, result)
}

/// Runs `look` without asking a resolver. The second result is true if no verdict was missing.
pub(crate) fn without_asking<R>(prepared: &mut Prepared, look: impl FnOnce() -> R) -> (R, bool) {
    prepared.is_locked = true;
    let result = lend(prepared, look);
    (result, !std::mem::take(&mut prepared.missed))
}

/// Returns the verdict about siblings: a prepared one, or else that of `ask`. `None` if no resolver
/// may be asked now, and none was asked about these siblings before.
pub(crate) fn verdict(siblings: &[EntryRef<'_>], ask: impl FnOnce() -> Verdict) -> Option<Verdict> {
    let dots = || siblings.iter().map(|entry| entry.dot).collect::<Vec<Dot>>();
    let known = PREPARED.with_borrow_mut(|prepared| {
        let Prepared { verdicts, is_locked, missed } = prepared.as_mut()?;
        let known = verdicts.get(&dots()).cloned();
        *missed |= *is_locked && known.is_none();
        (*is_locked || known.is_some()).then_some(known)
    });
    known.unwrap_or_else(|| {
        let verdict = ask();
        PREPARED.with_borrow_mut(|it| it.as_mut()?.verdicts.insert(dots(), verdict.clone()));
        Some(verdict)
    })
}
