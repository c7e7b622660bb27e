//! Commands on hashes, sets, sorted sets and lists (`docs/types.md`).
//!
//! Each command is a function on a [`Transaction`]: it reads, replies, and says what to write. A
//! read takes no lock. A write takes effect on this node in one step. A command that must happen
//! only once in an island, such as LPOP, is executed by the leader.

mod bit_fields;
mod bits;
pub(crate) mod cleaning;
pub(crate) mod content;
pub(crate) mod deleting;
mod field_expiry;
mod fields;
pub(crate) mod generic;
mod geo;
mod geo_search;
mod hashes;
mod hyperloglog;
mod list_moves;
mod lists;
mod numbers;
mod random;
mod rows;
mod scanning;
mod sets;
mod sorted;
mod sorted_algebra;
mod sorted_ranges;
mod sorting;
mod strings;
pub(crate) mod waiting;

pub(crate) use rows::COMMANDS;

use std::{ops::Deref, sync::Arc};

use tombolo::Kind;
use tombolo::raw::{Collection, CollectionType, Members, RESERVED, Transaction};

use super::{
    super::{failure::Failure, parser::Args, reply::Reply, session::Session},
    CommandResult, Flow, Slow, bags, inside, large, lookup,
    spec::{self, Spec},
};

/// A command on typed keys.
pub(crate) type Command = fn(&mut Transaction, Args<'_>, &mut Reply) -> Done;

/// Result of a command that has written its reply, or is refused.
type Done = Result<(), Failure>;

/// Returns true if a string command must go through [`execute`], because one of its keys holds a
/// collection or a counter with increments.
pub(crate) fn concerns(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let table = &session.table;
    if table.collections().is_empty() || spec.typed.is_some() || spec.has(spec::AT_ONCE) {
        return false;
    }
    // The leader executes atomic operations on numbers like those on other strings.
    let is_atomic = spec.inside.is_none() && spec.atomic.is_some();
    let mut found = spec.keys_of(args).filter_map(|key| table.collection(key));
    found.any(|it| !(is_atomic && it.is_number()))
}

/// Executes a command on a transaction, whatever types its keys have.
pub(crate) fn execute(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let spec = lookup::by_number(session.command).ok_or(Failure::Syntax)?;
    if session.kind == Kind::Bag {
        let run = bags::find(spec.name).ok_or(Failure::NeedsValues)?;
        return run(session, args, reply);
    }
    if !session.table.takes_collections() {
        return Err(Failure::NeedsDatabase);
    }
    if spec.has(spec::READ) || only_reads(spec, args) {
        session.table.glance(|transaction| inside::command(spec, transaction, args, reply))?;
        for key in spec.keys_of(args) {
            let table = &session.table;
            // Checking the index is cheaper than inspecting the members, which may have just
            // expired.
            let found = table.collections().has(key) || table.version(key).is_some();
            session.looked_up(found);
        }
        return Ok(Flow::Next);
    }
    if needs_leader(spec, args) {
        return waiting::execute(session, spec, args, reply);
    }
    if deleting::is_large(session, spec, args) {
        return Ok(Flow::Slow(Slow::Delete(args.from(0).collect())));
    }
    // This write needs no leader: it takes effect here, and replicates like any other.
    let limit = session.shared.settings.max_reply;
    let start = reply.len();
    let run = |transaction: &mut Transaction| inside::alone(spec, transaction, args, reply, limit);
    match session.table.transact(args.at(1), run) {
        Err(failure) if large::is_needed(&failure) => {
            // The command runs again in steps, so discard its partial reply.
            reply.truncate(start);
            Ok(Flow::Slow(Slow::Large(args.from(0).collect())))
        }
        done => {
            session.wrote(done?.0);
            Ok(Flow::Next)
        }
    }
}

/// True if a command on typed keys must take effect only once in an island.
pub(super) fn needs_leader(spec: &Spec, args: Args<'_>) -> bool {
    spec.has(spec::LEADER) && !only_reads(spec, args) && !replaces(spec, args)
}

/// True for a command that only writes with an option, and was sent without it.
pub(super) fn only_reads(spec: &Spec, args: Args<'_>) -> bool {
    let stores = |word: &[u8]| {
        word.eq_ignore_ascii_case(b"store") || word.eq_ignore_ascii_case(b"storedist")
    };
    matches!(spec.name, "sort" | "georadius" | "georadiusbymember") && !args.from(2).any(stores)
}

/// True if the command's arguments make it unconditional, so that it needs no leader.
fn replaces(spec: &Spec, args: Args<'_>) -> bool {
    match spec.name {
        "restore" => args.from(4).any(|word| word.eq_ignore_ascii_case(b"replace")),
        "zadd" => !sorted::has_condition(args),
        // Job queues claim a job by ZREM of one member, which needs the leader. With several
        // members, the count cannot serve as a claim.
        "zrem" => args.len() > 3,
        "hsetex" => !fields::has_condition(args),
        _ => false,
    }
}

/// Returns the key that follows an option such as STORE. Refuses reserved keys, because the general
/// check skips this position.
fn optional_key(word: Option<&[u8]>) -> Result<&[u8], Failure> {
    let key = word.ok_or(Failure::Syntax)?;
    if key.starts_with(&RESERVED) { Err(Failure::Reserved) } else { Ok(key) }
}

/// Snapshot of the members under a key, taken when the command read it.
struct Held(Option<Arc<Collection>>);

impl Deref for Held {
    type Target = Members;

    fn deref(&self) -> &Members {
        self.0.as_deref().and_then(Collection::members).unwrap_or(Members::none())
    }
}

/// Returns the members under a key, which may be none. Refuses a key of another type.
fn held(at: &mut Transaction, key: &[u8], of: CollectionType) -> Result<Held, Failure> {
    let found = at.collection(key)?.filter(|found| found.members().is_some());
    // A string hides any members under the same key, so the key's type is string.
    if at.is_set(key)? {
        return Err(Failure::WrongType);
    }
    let held = Held(found);
    if held.is_empty() || held.of() == of { Ok(held) } else { Err(Failure::WrongType) }
}

/// Returns the members under a key before an insert, and begins a new collection if there are none.
fn held_to_add(at: &mut Transaction, key: &[u8], of: CollectionType) -> Result<Held, Failure> {
    let held = held(at, key, of)?;
    if held.is_empty() {
        at.begin_collection(key)?;
    }
    Ok(held)
}
