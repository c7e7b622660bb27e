//! XGROUP.

use tombolo_data::{StreamMut, Transaction};

use super::ids::{is_keyword, no_group, or_missing, parse_bound, parse_id, wrong_options};
use crate::{
    commands::arguments::parse_integer,
    protocol::{Args, Failure, Reply},
    spec::CommandResult,
};

/// Parses the options of CREATE and SETID. Returns ENTRIESREAD, and true for MKSTREAM.
fn parse_xgroup_options(args: Args<'_>) -> Result<(Option<u64>, bool), Failure> {
    let mut read = None;
    let mut creates = false;
    let mut remaining = args.from(5);
    while let Some(arg) = remaining.next() {
        if is_keyword(arg, "mkstream") && is_keyword(args.at(1), "create") {
            creates = true;
            continue;
        }
        let count = remaining.next().filter(|_| is_keyword(arg, "entriesread"));
        let count = parse_integer(count.ok_or_else(|| wrong_options(args))?)?;
        if count < -1 {
            return Err(Failure::other("ERR value for ENTRIESREAD must be positive or -1"));
        }
        read = u64::try_from(count).ok();
    }
    Ok((read, creates))
}

/// Opens the stream of a subcommand, which must exist unless `creates`.
fn open_stream<'t, 'a>(
    txn: &'t mut Transaction<'a>,
    args: Args<'t>,
    creates: bool,
) -> Result<StreamMut<'t, 'a>, Failure> {
    Some(txn.stream_mut(args.at(2))?).filter(|stream| creates || stream.exists()).ok_or_else(|| {
        Failure::other(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
             want to use the MKSTREAM option to create an empty stream automatically.",
        )
    })
}

pub(super) fn xgroup_create(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let (read, creates) = parse_xgroup_options(args)?;
    let mut stream = open_stream(txn, args, creates)?;
    if args.len() > 8 {
        return Err(wrong_options(args));
    }
    let after = match args.at(4) {
        b"$" => stream.stream()?.last_id(),
        id => parse_id(id)?,
    };
    let added = stream.stream()?.entries_added();
    let read = read.map(|read| read.min(added));
    if !stream.create_group(args.at(3), after, read)? {
        return Err(Failure::other("BUSYGROUP Consumer Group name already exists"));
    }
    txn.announce(b't', "xgroup-create", args.at(2));
    reply.ok();
    Ok(())
}

pub(super) fn xgroup_setid(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let (read, _) = parse_xgroup_options(args)?;
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    if args.len() > 7 {
        return Err(wrong_options(args));
    }
    let after = match args.at(4) {
        b"$" => group.stream()?.last_id(),
        id => parse_bound(id, 0)?,
    };
    let added = group.stream()?.entries_added();
    group.move_to(after, read.map(|read| read.min(added)))?;
    txn.announce(b't', "xgroup-setid", args.at(2));
    reply.ok();
    Ok(())
}

pub(super) fn xgroup_destroy(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let was_there = open_stream(txn, args, false)?.destroy_group(args.at(3))?;
    if was_there {
        txn.announce(b't', "xgroup-destroy", args.at(2));
    }
    reply.integer(was_there.into());
    Ok(())
}

pub(super) fn xgroup_createconsumer(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    let is_new = group.create_consumer(args.at(4))?;
    if is_new {
        txn.announce(b't', "xgroup-createconsumer", args.at(2));
    }
    reply.integer(is_new.into());
    Ok(())
}

pub(super) fn xgroup_delconsumer(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    let ended = group.remove_consumer(args.at(4))?;
    if ended.is_some() {
        txn.announce(b't', "xgroup-delconsumer", args.at(2));
    }
    reply.count(ended.unwrap_or(0));
    Ok(())
}
