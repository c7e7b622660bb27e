//! Reads of several keys, such as MGET, that must not see a part of a transaction.
//!
//! Another thread can commit a transaction between the reads of two keys. That is rare, so the
//! command first reads without any lock, and is repeated only if a commit came in between.

use tombolo::raw::Transaction;

use super::{
    super::{acl::key_positions, failure::Failure, parser::Args, reply::Reply, session::Session},
    CommandResult, function_for, inside, lookup,
    spec::{ONE, READ, Spec},
    types,
};

/// True if a command only reads, and may read more than one key.
#[inline]
pub(super) fn reads_several_keys(spec: &Spec, args: Args<'_>) -> bool {
    if spec.keys == ONE {
        // The options BY and GET name further keys.
        return spec.name == "sort_ro" || spec.name == "sort" && types::only_reads(spec, args);
    }
    spec.has(READ) && spec.has_keys() && spec.is_for_scripts()
}

/// Executes a command so that it sees each batch of writes whole or not at all.
pub(super) fn read(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let spec = lookup::by_number(session.command).ok_or(Failure::Syntax)?;
    let key = key_positions(spec, args).next().map_or(&[][..], |at| args.at(at));
    let start = reply.len();
    let before = session.table.batches_shown(key);
    let first = function_for(session, spec, args)(session, args, reply);
    if before.is_some() && before == session.table.batches_shown(key) {
        return first;
    }
    let settings = &session.shared.settings;
    let again = |transaction: &mut Transaction| {
        let mut own = Reply::new(reply.protocol);
        own.begin(settings.max_reply);
        let flow = inside::alone(spec, transaction, args, &mut own, settings.max_reply)?;
        Ok((flow, own))
    };
    match session.table.look(key, settings.ack_timeout, again) {
        Ok(Ok((flow, own))) => {
            reply.truncate(start);
            reply.raw(own.bytes());
            Ok(flow)
        }
        // Fall back to the first reply if no transaction can read these keys: they are too many, in
        // a bag or in several fragments, or writers kept changing them until the timeout.
        Err(_) | Ok(Err(Failure::Transaction(_))) => first,
        Ok(Err(failure)) => Err(failure),
    }
}
