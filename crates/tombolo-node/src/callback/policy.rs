//! Applies a table's conflict policy to the siblings of a key.
//!
//! Suppose that nodes A and B write different values to `cart:1` on two sides of a network
//! partition. After the merge, the key has both values as siblings (rule "Siblings"). The table's
//! [`ConflictResolver`] turns them into a [`PolicyDecision`], which is used twice:
//!
//! - At once, each read gets the decided value, through [`SiblingView`]. This writes nothing.
//! - Once every node has the siblings, a background pass replaces them by the decided value.
//!
//! All nodes must reach the same decision. So they see the siblings in the same order, and an
//! application's resolver is called twice, to detect one that is not deterministic.
//!
//! The application's function may also hang or panic for some key. The [`CallMonitor`] remembers
//! such keys, so that readers treat them as unresolved for a while. The function keeps deciding all
//! other keys.

use super::{Functions, Resolution, Resolver, Sibling, Version};
use crate::clock::{moment, monotonic};
use crate::encoding::field::Path;
use crate::timeouts::{PANIC_PAUSE_MILLIS, STUCK_CALL_MILLIS};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tombolo_core::{EntryRef, Kind, Millis, Policy, TableConfig};
use tombolo_data::encoding::{BagFormat, SecondKey};
use tombolo_data::{MergedSiblings, Subject};
use tombolo_store::{SiblingView, ViewResult};

/// Once this many calls of a table's conflict function are stuck, the function is not called for
/// any further key, because each stuck call occupies a thread.
const MAX_STUCK_CALLS: usize = 16;

/// Returns true if the policy can leave a conflict unresolved: either it calls a function, which
/// may fail, or it is `merge_only`, which never decides.
pub(crate) fn has_function(policy: &Policy) -> bool {
    *policy == Policy::MergeOnly || calls_application(policy)
}

/// Returns true if the policy calls a Lua function, a resolver or a version function.
fn calls_application(policy: &Policy) -> bool {
    matches!(policy, Policy::Lua(_)) || registered_name(policy).is_some()
}

/// Returns the name under which the application must register the policy's function, if it has one.
pub(crate) fn registered_name(policy: &Policy) -> Option<&str> {
    match policy {
        Policy::Resolve(name) => Some(name),
        _ => policy.field().filter(|field| Path::parse(field).is_err()),
    }
}

/// Returns a text that tells an operator that the function of `policy` is missing, and what to do.
pub(crate) fn describe_missing_function(table: &str, policy: &Policy) -> String {
    let remedy = match policy {
        Policy::Lua(function) => {
            let name = function.split_once('@').map_or(function.as_str(), |(name, _)| name);
            format!("on a server, run FUNCTION LOAD, then TOMBOLO ALTER {table} POLICY lua({name})")
        }
        _ => "start an application that opens the table with this function, or alter the policy"
            .to_owned(),
    };
    format!("the function of policy={policy} is missing, so conflicts stay unresolved; {remedy}")
}

/// The conflict policy of one table, with access to the functions that the policy calls.
pub(crate) struct ConflictResolver {
    table: String,
    policy: Policy,
    functions: Arc<Functions>,
    /// Method of finding the version of a value, if the policy compares versions.
    versions: Option<VersionSource>,
    /// True if the policy calls a Lua function, a resolver or a version function.
    pub(crate) calls_application: bool,
    /// Describes how the records are encoded if the table is a bag, which has several values
    /// (objects) for each key.
    pub(crate) objects: BagFormat,
    is_bag: bool,
    monitor: CallMonitor,
}

/// Where the version of a value comes from: a field of the value, or a registered function.
enum VersionSource {
    Path(Path),
    Named(String),
}

/// Decision of a policy about siblings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum PolicyDecision {
    /// The sibling with this index stays.
    Keep(usize),
    /// The contained value replaces the siblings.
    Value(Vec<u8>),
    /// The key is deleted.
    Delete,
    /// The policy does not decide, for the contained reason. All siblings stay until the key is
    /// resolved.
    Unresolved(String),
}

impl ConflictResolver {
    pub(crate) fn new(
        table: &str,
        config: &TableConfig,
        functions: &Arc<Functions>,
    ) -> ConflictResolver {
        let policy = &config.policy;
        // Parse the path only once, because every read of a key with siblings applies the policy.
        let versions = policy.field().map(|field| match Path::parse(field) {
            Ok(path) => VersionSource::Path(path),
            // Any other text is the name of a version function that the application registered.
            Err(_) => VersionSource::Named(field.to_owned()),
        });
        let second = policy.per().and_then(|field| Path::parse(field).ok()).map(|path| {
            Arc::new(move |object: &[u8]| Some(path.find(object)?.to_bytes())) as SecondKey
        });
        ConflictResolver {
            objects: BagFormat(second),
            is_bag: config.kind == Kind::Bag,
            table: table.to_owned(),
            policy: policy.clone(),
            functions: Arc::clone(functions),
            versions,
            calls_application: calls_application(policy),
            monitor: CallMonitor::default(),
        }
    }

    /// Returns the resolver, if the policy names one that the application registered.
    pub(crate) fn resolver(&self) -> Option<Arc<dyn Resolver>> {
        match &self.policy {
            Policy::Resolve(name) => self.functions.resolver(name, &self.table),
            _ => None,
        }
    }

    /// Applies the policy to the concurrent values of `key`. `siblings` has two or more differing
    /// values that readers can see, with the newest last.
    pub(crate) fn decide(&self, key: &[u8], siblings: &[EntryRef<'_>]) -> PolicyDecision {
        // The records of Redis collections merge by fixed rules, regardless of the policy.
        let values = siblings.iter().map(|entry| entry.value.unwrap_or_default());
        if let Some(merged) = Subject::merge(key, values) {
            return match merged {
                MergedSiblings::Keep(at) => PolicyDecision::Keep(at),
                MergedSiblings::Value(value) => PolicyDecision::Value(value),
            };
        }
        #[deny(clippy::wildcard_enum_match_arm)]
        match &self.policy {
            // The policy `newest` chooses the newest sibling. The other three policies normally
            // leave no siblings. If there are some, because they predate an alteration of the table
            // or were written concurrently on one side of a partition, the newest wins too.
            Policy::LastWriterWins | Policy::Newest | Policy::Ignore | Policy::LargerSideWins => {
                PolicyDecision::Keep(siblings.len() - 1)
            }
            Policy::MergeOnly => {
                PolicyDecision::Unresolved("the policy merge_only keeps all values".to_owned())
            }
            Policy::LastVersion(_) | Policy::LastModified { .. } => self.by_version(key, siblings),
            Policy::Resolve(name) => self.by_resolver(name, key, siblings),
            Policy::Lua(function) => self.by_lua_function(function, key, siblings),
            _ => unreachable!("clippy refuses a policy without an arm"),
        }
    }

    /// Chooses the value with the greatest version; if several have it, the newest of them.
    fn by_version(&self, key: &[u8], siblings: &[EntryRef<'_>]) -> PolicyDecision {
        // Visible siblings always have a value: tombstones are not among them.
        let values = siblings.iter().map(|entry| entry.value.unwrap_or_default());
        let found: Result<Vec<Option<Version>>, String> = match &self.versions {
            None => return PolicyDecision::Keep(siblings.len() - 1),
            // Reading a field runs no code of the application, so there is no panic to catch.
            Some(VersionSource::Path(path)) => Ok(values.map(|value| path.find(value)).collect()),
            Some(VersionSource::Named(name)) => match self.functions.versioner(name, &self.table) {
                Some(find) => self.call(&version_name(name), key, || values.map(&*find).collect()),
                None => {
                    return PolicyDecision::Unresolved(format!(
                        "no function {name:?} is registered"
                    ));
                }
            },
        };
        match found {
            Ok(found) => {
                // All nodes have the siblings in the same order, with the newest last
                // (rule "Siblings"). So they all break a tie between equal versions in the same
                // way.
                let best = (0..found.len()).max_by_key(|at| (&found[*at], *at));
                PolicyDecision::Keep(best.unwrap_or_default())
            }
            Err(panic) => {
                PolicyDecision::Unresolved(format!("the version function panicked: {panic}"))
            }
        }
    }

    /// True if the policy compares a field that at least one of the values lacks.
    pub(crate) fn lacks_field(&self, siblings: &[EntryRef<'_>]) -> bool {
        let Some(VersionSource::Path(path)) = &self.versions else { return false };
        siblings.iter().any(|entry| path.find(entry.value.unwrap_or_default()).is_none())
    }

    /// True if the policy calls a function that is not registered on this node.
    pub(crate) fn lacks_function(&self) -> bool {
        match (&self.policy, &self.versions) {
            (Policy::Lua(function), _) => {
                !self.functions.interpreter().is_some_and(|it| it.has(function))
            }
            (_, Some(VersionSource::Named(name))) => {
                self.functions.versioner(name, &self.table).is_none()
            }
            _ => self.calls_application && self.resolver().is_none(),
        }
    }

    /// Returns true if the conflict function must exist on this very node. That is so for a Lua
    /// function on a node with an interpreter (a server), because every server receives the
    /// function's source. In all other cases, a node that lacks the function can leave the conflict
    /// to a peer that has it.
    pub(crate) fn needs_own_function(&self) -> bool {
        matches!(self.policy, Policy::Lua(_)) && self.functions.interpreter().is_some()
    }

    /// Returns true if the policy's Lua function is missing on this node. The function's source is
    /// replicated in another table, so it may still arrive.
    pub(crate) fn awaits_function(&self) -> bool {
        matches!(self.policy, Policy::Lua(_)) && self.lacks_function()
    }

    /// Returns the decision of a Lua function. The interpreter limits the function's work, so the
    /// call needs no [`CallMonitor`].
    fn by_lua_function(
        &self,
        function: &str,
        key: &[u8],
        siblings: &[EntryRef<'_>],
    ) -> PolicyDecision {
        let Some(interpreter) = self.functions.interpreter() else {
            return PolicyDecision::Unresolved(format!(
                "this node cannot run the function {function}"
            ));
        };
        let values: Vec<_> = siblings.iter().map(|it| it.value.unwrap_or_default()).collect();
        match interpreter.decide(function, key, &values) {
            Ok(value) => value.map_or(PolicyDecision::Delete, PolicyDecision::Value),
            Err(cause) => PolicyDecision::Unresolved(format!("the function {function} {cause}")),
        }
    }

    /// Calls a function of the application for `key`. Catches a panic, and tracks whether the call
    /// hangs.
    fn call<R>(&self, what: &str, key: &[u8], run: impl FnOnce() -> R) -> Result<R, String> {
        self.monitor.track(key, || self.functions.runner.call(what, Some(&self.table), run))
    }

    /// Returns true if a call of the conflict function for `key` would probably hang: an earlier
    /// call for this key is stuck, or too many calls are stuck in total. Callers must then not
    /// start another call.
    pub(crate) fn is_stuck(&self, key: &[u8]) -> bool {
        self.calls_application && self.monitor.is_stuck(key)
    }

    /// Returns the number of calls of the function that take too long.
    pub(crate) fn stuck_calls(&self) -> usize {
        self.monitor.stuck().len()
    }

    /// Returns the decision of the application's resolver, which is called twice. If the two
    /// results differ, the resolver is not deterministic, and the key stays unresolved.
    fn by_resolver(&self, name: &str, key: &[u8], siblings: &[EntryRef<'_>]) -> PolicyDecision {
        let Some(resolver) = self.functions.resolver(name, &self.table) else {
            return PolicyDecision::Unresolved(format!(
                "no resolver {name:?} is registered on this node; open the table with \
                 `Definition::resolve`"
            ));
        };
        let shown: Vec<Sibling<'_>> = siblings.iter().map(sibling).collect();
        let resolve = || self.call(&resolver_name(name), key, || resolver.resolve(key, &shown));
        match (resolve(), resolve()) {
            (Err(panic), _) | (_, Err(panic)) => {
                PolicyDecision::Unresolved(format!("the resolver {name:?} panicked: {panic}"))
            }
            (Ok(one), Ok(other)) if one != other => PolicyDecision::Unresolved(format!(
                "the resolver {name:?} is not deterministic: it returned different results for \
                 the same values"
            )),
            (Ok(Resolution::Value(value)), _) => PolicyDecision::Value(value),
            (Ok(Resolution::Delete), _) => PolicyDecision::Delete,
            (Ok(Resolution::KeepBoth), _) => {
                PolicyDecision::Unresolved(format!("the resolver {name:?} keeps both values"))
            }
        }
    }
}

impl SiblingView for ConflictResolver {
    fn view(&self, key: &[u8], siblings: &[EntryRef<'_>]) -> ViewResult {
        // If all siblings are themselves results of conflict resolutions, show the newest and do
        // not call the policy. Otherwise two nodes whose resolvers disagree would resolve each
        // other's results for ever.
        if siblings.iter().all(|entry| entry.meta.is_resolution) {
            return ViewResult::Sibling(siblings.len() - 1);
        }
        if self.is_stuck(key) || self.calls_application && self.monitor.has_panicked(key) {
            return ViewResult::Unresolved;
        }
        match self.decide(key, siblings) {
            PolicyDecision::Keep(at) => ViewResult::Sibling(at),
            PolicyDecision::Value(value) => {
                ViewResult::Value { value: value.into(), expires: common_expiry(siblings) }
            }
            PolicyDecision::Delete => ViewResult::Nothing,
            PolicyDecision::Unresolved(_) => ViewResult::Unresolved,
        }
    }

    fn has_function(&self) -> bool {
        self.calls_application || self.policy == Policy::MergeOnly
    }

    fn objects(&self) -> Option<BagFormat> {
        self.is_bag.then(|| self.objects.clone())
    }
}

fn resolver_name(name: &str) -> String {
    format!("resolver {name:?}")
}

fn version_name(name: &str) -> String {
    format!("version function {name:?}")
}

/// Returns the expiry of a value that replaces siblings: the latest of theirs, or `None` if one of
/// them does not expire.
pub(crate) fn common_expiry(siblings: &[EntryRef<'_>]) -> Option<Millis> {
    siblings.iter().map(|entry| entry.expires).collect::<Option<Vec<_>>>()?.into_iter().max()
}

fn sibling<'a>(entry: &EntryRef<'a>) -> Sibling<'a> {
    Sibling {
        value: entry.value.unwrap_or_default(),
        written: moment(entry.original().timestamp.millis()),
        expires: entry.expires.map(moment),
        is_resolution: entry.meta.is_resolution,
    }
}

/// Tracks the keys for which one table's conflict function is running, or has recently panicked.
#[derive(Default)]
struct CallMonitor {
    /// The key and the monotonic start time of each running call.
    running: Mutex<Vec<(Box<[u8]>, Millis)>>,
    panicked: Mutex<PanickedKeys>,
}

#[derive(Default)]
struct PanickedKeys {
    keys: BTreeSet<Box<[u8]>>,
    /// The time at which all these keys are tried again.
    until: Millis,
}

impl CallMonitor {
    /// Runs `call`, and lists it under `key` meanwhile. An error from `call` stands for a caught
    /// panic.
    fn track<R, E>(&self, key: &[u8], call: impl FnOnce() -> Result<R, E>) -> Result<R, E> {
        let listed = (Box::from(key), monotonic());
        self.running.lock().push(listed.clone());
        let result = call();
        let mut running = self.running.lock();
        let at = running.iter().position(|it| *it == listed).expect("the call was listed");
        running.swap_remove(at);
        drop(running);
        if result.is_err() {
            let mut panicked = self.panicked.lock();
            if panicked.until <= monotonic() {
                *panicked = PanickedKeys {
                    keys: BTreeSet::new(),
                    until: monotonic().plus(PANIC_PAUSE_MILLIS),
                };
            }
            panicked.keys.insert(listed.0);
        }
        result
    }

    /// Returns the key of each call that takes too long. Two calls may hang at one key.
    fn stuck(&self) -> Vec<Box<[u8]>> {
        let now = monotonic();
        let running = self.running.lock();
        let stuck = running.iter().filter(|(_, began)| now.since(*began) > STUCK_CALL_MILLIS);
        stuck.map(|(key, _)| key.clone()).collect()
    }

    /// Returns true if a call for `key` would probably hang.
    fn is_stuck(&self, key: &[u8]) -> bool {
        let stuck = self.stuck();
        stuck.iter().any(|it| **it == *key) || stuck.len() >= MAX_STUCK_CALLS
    }

    /// Returns true if a call for `key` has panicked within about the last [`PANIC_PAUSE_MILLIS`].
    fn has_panicked(&self, key: &[u8]) -> bool {
        let panicked = self.panicked.lock();
        monotonic() < panicked.until && panicked.keys.contains(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_that_hang_at_one_key_count_each() {
        let monitor = CallMonitor::default();
        monitor.running.lock().extend([(); 2].map(|()| (Box::from(*b"key"), Millis(0))));
        assert_eq!(monitor.stuck().len(), 2);
        assert!(monitor.is_stuck(b"key") && !monitor.is_stuck(b"other"));
    }
}
