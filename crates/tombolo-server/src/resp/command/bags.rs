//! Redis's set commands, on bags: the objects under a key are the members of the set.

use super::{
    super::{parser::Args, reply::Reply, session::Session},
    CommandResult, Flow,
    spec::Run,
};

/// Finds the function of a set command for bags.
pub(crate) fn find(name: &str) -> Option<Run> {
    let run: Run = match name {
        "sadd" => sadd,
        "srem" => srem,
        "smembers" => smembers,
        "sismember" => sismember,
        "smismember" => smismember,
        "scard" => scard,
        _ => return None,
    };
    Some(run)
}

/// SADD: adds objects and replies with the number of new ones. An object that exists already is
/// written all the same: otherwise a concurrent delete on another node would remove it.
fn sadd(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let key = args.at(1);
    let mut new = 0;
    for object in args.from(2) {
        new += i64::from(!session.table.contains_object(key, object));
        let receipt = session.table.add(key, object, None)?;
        session.wrote(receipt);
    }
    reply.integer(new);
    Ok(Flow::Next)
}

fn srem(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let key = args.at(1);
    let mut gone = 0;
    for object in args.from(2) {
        if let Some(receipt) = session.table.delete_object(key, object)? {
            session.wrote(receipt);
            gone += 1;
        }
    }
    reply.integer(gone);
    Ok(Flow::Next)
}

fn smembers(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let start = reply.len();
    let mut count = 0;
    session.table.for_objects(args.at(1), |object| {
        reply.bulk(object);
        count += 1;
    });
    // The count precedes the members on the wire, but is known only now. A separate counting pass
    // could disagree, because of concurrent writes.
    reply.put_before(start, |reply| reply.set(count));
    Ok(Flow::Next)
}

fn sismember(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.integer(session.table.contains_object(args.at(1), args.at(2)).into());
    Ok(Flow::Next)
}

fn smismember(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.array(args.len() - 2);
    for object in args.from(2) {
        reply.integer(session.table.contains_object(args.at(1), object).into());
    }
    Ok(Flow::Next)
}

fn scard(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.count(count(session, args.at(1)));
    Ok(Flow::Next)
}

/// Counts the objects under a key of the selected bag.
pub(crate) fn count(session: &Session, key: &[u8]) -> usize {
    let mut count = 0;
    session.table.for_objects(key, |_| count += 1);
    count
}

/// Number of keys that are read before yielding to other tasks.
pub(crate) const STEP: usize = 256;

/// Calls `see` with each distinct key of the selected bag in ascending order, until `see` returns
/// false. Yields to other tasks after each step.
pub(crate) async fn each_key(session: &Session, mut see: impl FnMut(&[u8]) -> bool) {
    let mut last: Option<Vec<u8>> = None;
    loop {
        // Resume by key, not by position: keys may be added or removed between two steps.
        let keys = session.table.keys_after(last.as_deref(), STEP);
        if !keys.iter().all(|key| see(key)) {
            return;
        }
        let Some(key) = keys.into_iter().next_back() else { return };
        last = Some(key);
        tokio::task::yield_now().await;
    }
}
