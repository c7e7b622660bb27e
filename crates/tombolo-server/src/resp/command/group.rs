//! Batching of consecutive atomic operations in a pipeline. A node that is not the leader sends
//! them together. Otherwise each command would cost its own round trip.

use std::collections::HashMap;

use tombolo::raw::{AtomicOp, AtomicResult, Edit, Expect, RESERVED};
use tombolo::{AtomicError, Refused};

use super::{
    super::{Settings, number::parse_i64, parser::Args, reply::Reply, session::Session},
    atomic::{self, AtomicOperation},
    lookup, refuse,
    sequence::Admission,
};

/// Maximum number of operations in a group: half of those that a node may have in flight.
const OPERATIONS: usize = 128;
/// Maximum number of commands in a group. Several commands can merge into one operation.
const COMMANDS: usize = 1024;
/// If a key's value exceeds this size, its operation is sent alone, because the result may contain
/// the value.
const LARGE: usize = 16 * 1024;

/// Atomic operations on different keys, so that their order does not matter. Increments of one key
/// are merged into one operation.
pub(crate) struct Group {
    operations: Vec<AtomicOperation>,
    /// Index in `operations`, by key.
    by_key: HashMap<Vec<u8>, usize>,
    commands: Vec<Command>,
}

/// A command of a group.
struct Command {
    number: u16,
    /// Index of the command's operation in the group.
    operation: usize,
    /// This command's increment. `sum` is the operation's running total, including this command.
    by: i64,
    sum: i64,
}

impl Group {
    /// Begins a group with the command `number`.
    pub(crate) fn new(number: u16, first: AtomicOperation) -> Group {
        let mut group =
            Group { operations: Vec::new(), by_key: HashMap::new(), commands: Vec::new() };
        group.add(number, first);
        group
    }

    /// Offers the client's next command to the group, which takes only atomic operations.
    pub(crate) fn take(&mut self, session: &Session, args: Args<'_>) -> Admission {
        let is_full = self.operations.len() >= OPERATIONS || self.commands.len() >= COMMANDS;
        let Some((number, spec)) = lookup::find(args.at(0)) else { return Admission::Refused };
        let Some(parse) = spec.atomic.filter(|_| spec.takes(args.len())) else {
            return Admission::Refused;
        };
        let key = args.at(1);
        let is_large = session.table.read(key, |it| it.is_some_and(|it| it.value.len() > LARGE));
        // Commands on collections take a different execution path.
        let has_members = session.table.collection(key).is_some_and(|it| !it.is_number());
        let fits = !is_full && !is_large && !has_members && !key.starts_with(&RESERVED);
        let is_taken = fits
            && session.may_batch(spec, args)
            && parse(args).is_ok_and(|operation| self.add(number, operation));
        if is_taken { Admission::Admitted } else { Admission::Refused }
    }

    fn add(&mut self, command: u16, operation: AtomicOperation) -> bool {
        let by = increment(&operation).unwrap_or(0);
        let Some(&known) = self.by_key.get(&operation.op.key) else {
            let number = self.operations.len();
            self.by_key.insert(operation.op.key.clone(), number);
            self.operations.push(operation);
            self.commands.push(Command { number: command, operation: number, by, sum: by });
            return true;
        };
        let before = increment(&self.operations[known]);
        // Merge only increments of the same sign: then all partial sums are in range if the total
        // is.
        let sum = before
            .filter(|sum| increment(&operation).is_some() && (*sum < 0) == (by < 0))
            .and_then(|sum| sum.checked_add(by));
        let Some(sum) = sum else { return false };
        self.operations[known].op.edit = Edit::Add(sum);
        self.commands.push(Command { number: command, operation: known, by, sum });
        true
    }

    /// Sends all operations to the leader, and writes the replies in the order of the commands.
    /// Returns the command-table numbers of the commands.
    pub(crate) async fn finish(self, session: &mut Session, reply: &mut Reply) -> Vec<u16> {
        let Settings { ack, ack_timeout, .. } = session.shared.settings;
        let asked: Vec<_> = self
            .operations
            .iter()
            .map(|AtomicOperation { op, .. }| {
                let table = session.table.clone();
                let op = op.clone();
                // Spawn one task per operation, so that all are sent before the first answer
                // arrives.
                tokio::spawn(async move { table.execute(op, ack, ack_timeout).await })
            })
            .collect();
        let mut results = Vec::with_capacity(asked.len());
        for task in asked {
            // A task is cancelled only when the runtime shuts down.
            let result = task.await.unwrap_or(Err(AtomicError::NoLeader));
            session.leader_answered(&result);
            results.push(result);
        }
        for command in &self.commands {
            let operation = &self.operations[command.operation];
            // Merged increments share one result, so each command needs its own copy.
            let result = results[command.operation].clone();
            // The reply has one value at most, and a single value is never too large.
            let start = reply.begin(usize::MAX);
            let written = match (increment(operation), result) {
                (Some(total), Ok((_, AtomicResult::Done(Some(told))))) => {
                    let last = parse_i64(&told).unwrap_or_default();
                    // The leader returns only the final value. Subtract what later commands of the
                    // group added.
                    reply.integer(last - (total - command.sum));
                    Ok(())
                }
                // The merged increment overflowed. Retry each command alone, because some may still
                // succeed.
                (Some(total), Err(AtomicError::Refused(Refused::OutOfRange)))
                    if total != command.by =>
                {
                    let op = AtomicOp { edit: Edit::Add(command.by), ..operation.op.clone() };
                    let alone = AtomicOperation { op, answer: operation.answer };
                    atomic::ask_leader(session, alone, reply).await
                }
                (_, result) => atomic::resolve(result, operation.answer, ack_timeout, reply),
            };
            session.counts_for(command.number);
            if let Err(failure) = written {
                refuse(session, &failure, start, reply);
            }
        }
        self.commands.iter().map(|command| command.number).collect()
    }
}

/// The increment of an operation that only adds.
fn increment(operation: &AtomicOperation) -> Option<i64> {
    match operation.op {
        AtomicOp { edit: Edit::Add(by), expect: Expect::Anything, .. } => Some(by),
        _ => None,
    }
}
