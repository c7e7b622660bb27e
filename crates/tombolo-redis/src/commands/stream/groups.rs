//! XGROUP.

use tombolo_data::{StreamMut, Transaction};

use super::ids::{is, no_group, or_missing, parse_bound, parse_id, wrong_options};
use crate::{
    commands::arguments::parse_integer,
    protocol::{Args, Failure, Reply},
    spec::Done,
};

/// Parses the options of CREATE and SETID. Returns ENTRIESREAD, and true for MKSTREAM.
fn parse_options(args: Args<'_>) -> Result<(Option<u64>, bool), Failure> {
    let mut read = None;
    let mut creates = false;
    let mut words = args.from(5);
    while let Some(word) = words.next() {
        if is(word, "mkstream") && is(args.at(1), "create") {
            creates = true;
            continue;
        }
        let count = words.next().filter(|_| is(word, "entriesread"));
        let count = parse_integer(count.ok_or_else(|| wrong_options(args))?)?;
        if count < -1 {
            return Err(Failure::other("ERR value for ENTRIESREAD must be positive or -1"));
        }
        read = u64::try_from(count).ok();
    }
    Ok((read, creates))
}

/// Opens the stream of a subcommand, which must exist unless `creates`.
fn open<'t, 'a>(
    at: &'t mut Transaction<'a>,
    args: Args<'t>,
    creates: bool,
) -> Result<StreamMut<'t, 'a>, Failure> {
    Some(at.stream_mut(args.at(2))?).filter(|stream| creates || stream.exists()).ok_or_else(|| {
        Failure::other(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
             want to use the MKSTREAM option to create an empty stream automatically.",
        )
    })
}

pub(super) fn create(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let (read, creates) = parse_options(args)?;
    let mut stream = open(at, args, creates)?;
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
    at.announce(b't', "xgroup-create", args.at(2));
    reply.ok();
    Ok(())
}

pub(super) fn setid(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let (read, _) = parse_options(args)?;
    let mut stream = open(at, args, false)?;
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
    at.announce(b't', "xgroup-setid", args.at(2));
    reply.ok();
    Ok(())
}

pub(super) fn destroy(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let was_there = open(at, args, false)?.destroy_group(args.at(3))?;
    if was_there {
        at.announce(b't', "xgroup-destroy", args.at(2));
    }
    reply.integer(was_there.into());
    Ok(())
}

pub(super) fn createconsumer(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let mut stream = open(at, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    let is_new = group.create_consumer(args.at(4))?;
    if is_new {
        at.announce(b't', "xgroup-createconsumer", args.at(2));
    }
    reply.integer(is_new.into());
    Ok(())
}

pub(super) fn delconsumer(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let mut stream = open(at, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    let ended = group.remove_consumer(args.at(4))?;
    if ended.is_some() {
        at.announce(b't', "xgroup-delconsumer", args.at(2));
    }
    reply.count(ended.unwrap_or(0));
    Ok(())
}
