//! Conflict policies that name a function: runs those in Lua, and checks that those in Rust exist.
//!
//! All nodes must resolve a conflict in the same way; see rule "Siblings". But during a partition
//! each side can replace a library. So the policy `lua(pick)` is stored as `lua(pick@DIGEST)`,
//! where the digest identifies the library's text. An internal table keeps every such text for
//! good, so a later `FUNCTION LOAD REPLACE` changes no table until the table is altered.

use std::collections::HashMap;
use std::sync::{Mutex, Weak};

use tombolo_data::Interpreter;
use tombolo_node::{Ack, Node, Policy, Value};
use tombolo_redis::lua::{resolve_conflict, sha1_of};

use super::internal_tables::{internal_table, save};
use super::libraries::Libraries;
use crate::admin::AdminFailure;
use crate::lock::lock;
use crate::permissions::RecordPermissions;
use crate::timeouts::ADMIN_TIMEOUT;

/// The internal table with the text of every library that a policy has named, by its digest.
pub(super) const TEXTS: &str = tombolo_node::FUNCTION_TEXTS;

/// Length of a digest in hexadecimal digits.
const DIGEST_DIGITS: usize = 20;

/// Maximum size of [`LuaInterpreter::decided`], the cache of the conflict functions' results, in
/// bytes. Each entry counts [`DECISION_OVERHEAD`] besides its value.
const MAX_CACHED_DECISION_BYTES: usize = 16 << 20;
const DECISION_OVERHEAD: usize = 160;

/// The error for a user that fails [`may_set_policy`].
pub(crate) const LUA_PERMISSIONS_NEEDED: &str = "setting a Lua conflict function requires the \
    permissions to run FUNCTION LOAD, and to read and write all keys of the table";

type Decision = Result<Option<Vec<u8>>, String>;

/// Runs Lua conflict functions for the node.
pub(super) struct LuaInterpreter {
    node: Weak<Node>,
    /// A cache of recent results of conflict functions, and its size in bytes. The cache's key is a
    /// hash of the function, the record's key and the conflicting values. Without the cache, every
    /// read of a key in conflict would run Lua, until the resolution is written.
    decided: Mutex<(HashMap<String, Decision>, usize)>,
}

impl LuaInterpreter {
    pub(super) fn new(node: Weak<Node>) -> LuaInterpreter {
        LuaInterpreter { node, decided: Mutex::default() }
    }
}

impl Interpreter for LuaInterpreter {
    fn has(&self, function: &str) -> bool {
        self.node.upgrade().is_some_and(|node| find(&node, function).is_some())
    }

    fn decide(&self, function: &str, key: &[u8], values: &[&[u8]]) -> Decision {
        let words = [function.as_bytes(), key].into_iter().chain(values.iter().copied());
        let question = sha1_of(words.map(sha1_of).collect::<String>().as_bytes());
        if let Some(known) = lock(&self.decided).0.get(&question) {
            return known.clone();
        }
        let found = self.node.upgrade().and_then(|node| find(&node, function));
        let (name, library) = found.ok_or(
            "cannot run, because this node does not have its source code; `tombolo status` shows \
             the fix",
        )?;
        let decision = resolve_conflict(&library, name, key, values);
        let (decided, bytes) = &mut *lock(&self.decided);
        if *bytes > MAX_CACHED_DECISION_BYTES {
            decided.clear();
            *bytes = 0;
        }
        *bytes += DECISION_OVERHEAD
            + decision.as_ref().map_or_else(String::len, |it| it.iter().flatten().count());
        decided.insert(question, decision.clone());
        decision
    }
}

/// Splits `function`, which has the form `NAME@DIGEST`. Returns `NAME`, and the library text that
/// [`TEXTS`] has for the digest. Returns `None` if there is no digest or no such text.
fn find<'f>(node: &Node, function: &'f str) -> Option<(&'f str, Value)> {
    let (name, digest) = function.split_once('@')?;
    Some((name, node.raw_table(TEXTS)?.get(digest.as_bytes())?))
}

/// Returns true if a user may give `table` this policy. A Lua function reads and replaces any value
/// in conflict without ACL checks, so the user needs `FUNCTION LOAD` and all keys of the table.
pub(crate) fn may_set_policy(
    permissions: RecordPermissions<'_>,
    table: &str,
    policy: &Policy,
) -> bool {
    let load = permissions.commands.named(b"function|load");
    !matches!(policy, Policy::Lua(_))
        || permissions.has_all_keys(table)
            && load.is_some_and(|it| permissions.permit(it, None, None).is_ok())
}

/// Prepares `policy` for `table`, or fails if no node can run it. For a Lua function, stores the
/// current text of its library on all linked nodes, and adds the digest to `policy`.
pub(crate) async fn prepare(
    node: &Node,
    table: &str,
    policy: &mut Policy,
) -> Result<(), AdminFailure> {
    let is_unchanged = node.raw_table(table).is_some_and(|it| it.config().policy == *policy);
    if is_unchanged && !lacks_digest(policy) {
        return Ok(());
    }
    if let Some(name) = node.admin().missing_function(policy) {
        return Err(AdminFailure::Bad(format!(
            "no node can run policy={policy}, because no Rust application in the cluster has \
             registered the conflict function {name:?}. Start that application first, or load a \
             Lua function and use the policy lua(NAME)"
        )));
    }
    let Policy::Lua(function) = policy else { return Ok(()) };
    if find(node, function).is_some() {
        return Ok(());
    }
    let Some((loaded, _)) = Libraries::new(node.clone()).with_function(function.as_bytes()) else {
        let text =
            format!("there is no function {function:?}; load its library with FUNCTION LOAD");
        return Err(AdminFailure::Bad(text));
    };
    let digest = &loaded.sha1[..DIGEST_DIGITS];
    let refusal = |failure| {
        AdminFailure::Conflict(format!(
            "cannot store the source code of the conflict function: {failure}"
        ))
    };
    let texts = internal_table(node, TEXTS).await.map_err(refusal)?;
    let receipt = texts.insert(digest.as_bytes(), &loaded.source, None)?;
    let acked = texts.acknowledged(receipt, Ack::All, ADMIN_TIMEOUT).await;
    acked.map_err(|error| AdminFailure::of_request(error.into(), ADMIN_TIMEOUT))?;
    save(node, TEXTS).await.map_err(refusal)?;
    *function = format!("{function}@{digest}");
    Ok(())
}

/// Does the same as [`prepare`] for a request to create a table, which may already exist.
///
/// If the table exists with `lua(NAME@DIGEST)`, then a request for `lua(NAME)` becomes that policy,
/// even if the library has been replaced since. So an application can load its library and create
/// its table at each start. Only `TOMBOLO ALTER` gives the table a new text. Otherwise the old and
/// the new version of an application would keep replacing each other's function during a
/// deployment.
pub(super) async fn prepare_create(
    node: &Node,
    table: &str,
    policy: &mut Policy,
) -> Result<(), AdminFailure> {
    let present = node.raw_table(table).map(|it| it.config().policy);
    let Some(present) = present.filter(|present| is_version_of(present, policy)) else {
        return prepare(node, table, policy).await;
    };
    if let (Policy::Lua(name), Policy::Lua(function)) = (&*policy, &present)
        && let Some((_, digest)) = function.split_once('@')
        && let Some((loaded, _)) = Libraries::new(node.clone()).with_function(name.as_bytes())
    {
        if !loaded.sha1.starts_with(digest) {
            tracing::info!(
                "table {table} still uses the previous version of the conflict function \
                 {function}; run `TOMBOLO ALTER {table} POLICY {policy}` to apply the version that \
                 is loaded now"
            );
        } else if find(node, function).is_none() {
            // The cluster has lost the library text that the policy refers to, but the client has
            // loaded the same library again. Store the text again.
            prepare(node, table, &mut policy.clone()).await?;
        }
    }
    *policy = present;
    Ok(())
}

/// Returns true for `lua(NAME)` without a digest. Clients request a policy in that form. A table
/// from the setting `tables` also has it, until the function's library is loaded.
pub(super) fn lacks_digest(policy: &Policy) -> bool {
    matches!(policy, Policy::Lua(function) if !function.contains('@'))
}

/// Returns true if `requested` is `lua(NAME)`, and `present` is that function with any digest.
pub(super) fn is_version_of(present: &Policy, requested: &Policy) -> bool {
    let (Policy::Lua(present), Policy::Lua(name)) = (present, requested) else { return false };
    present.split('@').next().is_some_and(|function| function.eq_ignore_ascii_case(name))
}
