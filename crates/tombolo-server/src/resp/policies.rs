//! The functions of policies: those in Lua, and the check that some node has the others.
//!
//! Each island can replace a library. So a policy names its function together with the digest of
//! the library's text, and a table of its own keeps each such text for good.

use std::collections::HashMap;
use std::sync::{Mutex, Weak};

use tombolo_data::Interpreter;
use tombolo_node::{Ack, Node, Policy, Value};
use tombolo_redis::lua::{decide, sha1_of};

use super::libraries::Libraries;
use super::own_tables::{own_table, save};
use crate::declare::PATIENCE;
use crate::lock::lock;
use crate::operate::OperationError;
use crate::rights::Rights;

/// Table of the texts of the libraries that policies have named, by their digests.
pub(super) const TEXTS: &str = tombolo_node::FUNCTION_TEXTS;

/// Number of the hexadecimal digits of a digest.
const DIGITS: usize = 20;

/// Bytes of the decisions that a node remembers, and those of each beside its value.
const REMEMBERED: usize = 16 << 20;
const OVERHEAD: usize = 160;

type Decision = Result<Option<Vec<u8>>, String>;

/// The runner of conflict functions on a node.
pub(super) struct Lua {
    node: Weak<Node>,
    /// The latest decisions by the hashes of their questions, and their size. Every read of a key
    /// asks, until its outcome is written.
    decided: Mutex<(HashMap<String, Decision>, usize)>,
}

impl Lua {
    pub(super) fn new(node: Weak<Node>) -> Lua {
        Lua { node, decided: Mutex::default() }
    }
}

/// Returns the name of the function `NAME@DIGEST`, and the text of its library.
fn find<'f>(node: &Node, function: &'f str) -> Option<(&'f str, Value)> {
    let (name, digest) = function.split_once('@')?;
    Some((name, node.raw_table(TEXTS)?.get(digest.as_bytes())?))
}

impl Interpreter for Lua {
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
        let decision = decide(&library, name, key, values);
        let (decided, bytes) = &mut *lock(&self.decided);
        if *bytes > REMEMBERED {
            decided.clear();
            *bytes = 0;
        }
        *bytes +=
            OVERHEAD + decision.as_ref().map_or_else(String::len, |it| it.iter().flatten().count());
        decided.insert(question, decision.clone());
        decision
    }
}

/// Returns true if a user may give a table a policy. A function in Lua reads and replaces every
/// value in conflict, and runs for no user.
pub(crate) fn may_choose(rights: Rights<'_>, table: &str, policy: &Policy) -> bool {
    let load = rights.commands.named(b"function|load");
    !matches!(policy, Policy::Lua(_))
        || rights.has_all_keys(table)
            && load.is_some_and(|it| rights.permit(it, None, None).is_ok())
}

/// The refusal of a user that may not.
pub(crate) const NEEDED: &str = "setting a Lua conflict function requires the permissions to run \
                                 FUNCTION LOAD, and to read and write all keys of the table";

/// Refuses a policy for `table` that no node can carry out. A function in Lua gets the digest of
/// the library that has it now, whose text all linked nodes have afterwards.
pub(crate) async fn prepare(
    node: &Node,
    table: &str,
    policy: &mut Policy,
) -> Result<(), OperationError> {
    let is_unchanged = node.raw_table(table).is_some_and(|it| it.declaration().policy == *policy);
    if is_unchanged && !lacks_digest(policy) {
        return Ok(());
    }
    if let Some(name) = node.admin().missing_function(policy) {
        return Err(OperationError::Bad(format!(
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
        return Err(OperationError::Bad(text));
    };
    let digest = &loaded.sha1[..DIGITS];
    let refusal = |failure| {
        OperationError::Conflict(format!(
            "cannot store the source code of the conflict function: {failure}"
        ))
    };
    let texts = own_table(node, TEXTS).await.map_err(refusal)?;
    let receipt = texts.insert(digest.as_bytes(), &loaded.source, None)?;
    let acked = texts.acknowledged(receipt, Ack::All, PATIENCE).await;
    acked.map_err(|error| OperationError::of_request(error.into(), PATIENCE))?;
    save(node, TEXTS).await.map_err(refusal)?;
    *function = format!("{function}@{digest}");
    Ok(())
}

/// Does the same as [`prepare`] for a table that a client creates, perhaps not for the first time.
///
/// If the table exists with `lua(NAME@DIGEST)`, then a request for `lua(NAME)` becomes that policy,
/// whatever the library is now. So a program can load its library and create its table at each
/// start. Only an alteration gives the table a new text: otherwise the old and the new version of a
/// program would replace each other's function during a deployment.
pub(super) async fn prepare_create(
    node: &Node,
    table: &str,
    policy: &mut Policy,
) -> Result<(), OperationError> {
    let present = node.raw_table(table).map(|it| it.declaration().policy);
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
            // The cluster has lost the text, and the client has loaded it again.
            prepare(node, table, &mut policy.clone()).await?;
        }
    }
    *policy = present;
    Ok(())
}

/// Returns true for `lua(NAME)` without the digest of a library. Requests have that form, and so
/// has a table of the configuration until its function is loaded.
pub(super) fn lacks_digest(policy: &Policy) -> bool {
    matches!(policy, Policy::Lua(function) if !function.contains('@'))
}

/// Returns true if `requested` is `lua(NAME)`, and `present` is that function with any text.
pub(super) fn is_version_of(present: &Policy, requested: &Policy) -> bool {
    let (Policy::Lua(present), Policy::Lua(name)) = (present, requested) else { return false };
    present.split('@').next().is_some_and(|function| function.eq_ignore_ascii_case(name))
}
