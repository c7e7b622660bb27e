//! `TOMBOLO LEASE` and `TOMBOLO WITH`: records that disappear when their client stops renewing a
//! lease; see rule "Client leases".
//!
//! For example, a chat server gets a lease id from `TOMBOLO LEASE GRANT 10000`, and sends
//! `TOMBOLO WITH id SADD online alice`. It then renews the lease every few seconds. If it crashes,
//! `alice` leaves the set after ten seconds.
//!
//! `TOMBOLO WITH` runs the function of its inner command inside [`Transaction::with_lease`]. Its
//! keys, route and permissions are those of the inner command.

use std::ops::Range;
use std::time::Duration;

use tombolo_core::LeaseId;
use tombolo_data::{Transaction, TransactionError};

use super::{generic, set, string};
use crate::{
    protocol::{Args, Failure, ReplyBuffer, parse_i64, quoted},
    spec::{
        Category, ClientUser, CommandResult, FAST, NONE, Route, Run, Spec, WRAPPER_ARG_COUNT,
        WRITE, command,
    },
};

/// The shortest and the longest *term* of a lease, in milliseconds. The term is the time for which
/// a lease lasts unless it is renewed.
const TERM_RANGE_MILLIS: [i64; 2] = [100, 365 * 86_400_000];

/// The commands that `TOMBOLO WITH` accepts: those that can write under a lease, or remove what was
/// written under a lease.
const LEASABLE_COMMANDS: &str = "set setex psetex setnx getset mset msetnx append incr incrby \
    decr decrby sadd srem del unlink";

/// The entries of `TOMBOLO LEASE` and `TOMBOLO WITH`. The server adds them to the other subcommands
/// of `TOMBOLO`.
#[rustfmt::skip]
pub const LEASE_COMMANDS: [Spec; 2] = [
    command("tombolo|lease", 4, WRITE | FAST, NONE, "GRANT milliseconds|RENEW id|REVOKE id|TTL id",
        "Grants, renews, revokes or inspects a lease in the selected table.",
        Run::DataWithUser(lease))
        .listed_in(&[Category::Write]),
    command("tombolo|with", -5, WRITE, NONE, "id command key [arg ...]",
        "Runs a write under a lease: the keys or set members that it writes are deleted when the \
         lease ends.", Run::DataWithUser(with))
        .keys_found_by(keys)
        .keys_spaced_by(key_step)
        .routed_by(route)
        .wraps()
        .listed_in(&[Category::Write]),
];

fn lease(
    txn: &mut Transaction<'_>,
    client: ClientUser,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let user = client.number;
    let id = || parse_id(args.at(3));
    let millis = |span: Duration| span.as_millis() as u64;
    match args.at(2).to_ascii_lowercase().as_slice() {
        b"grant" => reply.text(&txn.grant_lease(user, parse_term(args.at(3))?)?.to_string()),
        b"renew" => reply.unsigned(millis(txn.renew_lease(user, id()?)?)),
        b"ttl" => match txn.lease_left(user, id()?) {
            // `PTTL` also replies -2 for a missing key.
            Err(TransactionError::NoLease) => reply.integer(-2),
            left => reply.unsigned(millis(left?)),
        },
        b"revoke" if client.is_unrestricted => reply.integer(txn.revoke_any_lease(id()?)?.into()),
        b"revoke" => reply.integer(txn.revoke_lease(user, id()?)?.into()),
        _ => return Err(Failure::option(args.at(2), "GRANT, RENEW, REVOKE or TTL")),
    }
    Ok(())
}

fn parse_term(arg: &[u8]) -> Result<Duration, Failure> {
    let [min, max] = TERM_RANGE_MILLIS;
    let millis = parse_i64(arg).filter(|millis| (min..=max).contains(millis));
    let refusal =
        || Failure::Other(format!("ERR the term of a lease must be {min} to {max} milliseconds"));
    Ok(Duration::from_millis(millis.ok_or_else(refusal)?.cast_unsigned()))
}

fn parse_id(arg: &[u8]) -> Result<LeaseId, Failure> {
    LeaseId::parse(arg).ok_or_else(|| {
        let arg = quoted(arg, 64);
        Failure::Other(format!(
            "ERR '{arg}' is not a lease id; use the id that TOMBOLO LEASE GRANT returned"
        ))
    })
}

/// Returns the entry and the arguments of the command inside `TOMBOLO WITH`.
fn inner(args: Args<'_>) -> Result<(&'static Spec, Args<'_>), Failure> {
    let args = args.inner(WRAPPER_ARG_COUNT);
    let name =
        LEASABLE_COMMANDS.split(' ').find(|name| args.at(0).eq_ignore_ascii_case(name.as_bytes()));
    let mut specs = string::COMMANDS.iter().chain(set::COMMANDS).chain(generic::COMMANDS);
    let spec = specs.find(|spec| Some(spec.name) == name);
    let refusal = || {
        format!(
            "ERR this command cannot be used with a lease; the supported commands are: {}",
            LEASABLE_COMMANDS.to_uppercase()
        )
    };
    let spec = spec.ok_or_else(|| Failure::Other(refusal()))?;
    if spec.accepts_arity(args.len()) { Ok((spec, args)) } else { Err(Failure::Arity(spec.name)) }
}

/// Returns the positions from the first to the last key of the inner command, counted in the outer
/// command.
fn keys(args: Args<'_>) -> Range<usize> {
    let last = inner(args).ok().and_then(|(spec, args)| spec.key_positions(args).last());
    last.map_or(0..0, |last| WRAPPER_ARG_COUNT + 1..WRAPPER_ARG_COUNT + last + 1)
}

/// Returns the distance between two keys of the inner command: 2 for MSET, and 1 for DEL.
fn key_step(args: Args<'_>) -> usize {
    let second = inner(args).ok().and_then(|(spec, args)| spec.key_positions(args).nth(1));
    second.map_or(1, |position| position - 1)
}

fn route(args: Args<'_>) -> Route {
    inner(args).map_or(Route::Write, |(spec, args)| spec.route(args))
}

fn with(
    txn: &mut Transaction<'_>,
    client: ClientUser,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let id = parse_id(args.at(2))?;
    let (spec, args) = inner(args)?;
    let Run::Data(run) = spec.run else { unreachable!("{} neither waits nor runs Lua", spec.name) };
    txn.with_lease(client.number, id, |txn| run(txn, args, reply))
}
