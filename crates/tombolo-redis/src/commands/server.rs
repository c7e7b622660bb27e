//! Commands on the selected table as a whole, TIME and MEMORY.

use tombolo_data::{Transaction, Value};

use crate::{
    commands::{arguments::parse_integer, deadline::millis},
    protocol::{Args, Failure, Reply},
    spec::{
        Category, Done, FAST, FLUSHES, Group, Keys, NONE, READ, READS_TIME, Run::Data, Spec,
        WHILE_JOINING, WRITE, row,
    },
};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("dbsize", 1, READ | FAST, NONE, "", "Returns the number of keys.", Data(dbsize))
        .listed_in(&[Category::Keyspace]),
    row("flushdb", -1, WRITE | FLUSHES, NONE, "[ASYNC|SYNC]",
        "Deletes every key of the selected table.", Data(flushdb))
        .listed_in(&[Category::Keyspace, Category::Dangerous]).removes(),
    row("time", 1, FAST | WHILE_JOINING | READS_TIME, NONE, "",
        "Returns the time in Unix seconds and microseconds.", Data(time)),
    Spec::container("memory", Group::Server, "Reports memory usage."),
    row("memory|usage", -3, READ, Keys(2, 2, 1), "key [SAMPLES count]",
        "Estimates the memory that a key uses, in bytes.", Data(memory_usage)).shows_no_content(),
    Spec::help("memory|help", Group::Server),
];

/// Approximate number of bytes that a string takes besides its key and its value.
const STRING_OVERHEAD: usize = 64;

fn dbsize(at: &mut Transaction<'_>, _: Args<'_>, reply: &mut Reply) -> Done {
    reply.count(at.shown_keys());
    Ok(())
}

/// FLUSHDB. ASYNC and SYNC mean the same: the reply comes after the last delete.
fn flushdb(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    check_flush_mode(args)?;
    at.clear()?;
    reply.ok();
    Ok(())
}

/// Checks the words of FLUSHDB or FLUSHALL.
///
/// # Errors
///
/// If there is another argument than ASYNC or SYNC.
pub fn check_flush_mode(args: Args<'_>) -> Done {
    let has_mode = args.has_option(1, "async") || args.has_option(1, "sync");
    if args.len() > 1 + usize::from(has_mode) { Err(Failure::Syntax) } else { Ok(()) }
}

/// TIME. Replies with the time of the transaction, by which keys expire. It has whole milliseconds.
fn time(at: &mut Transaction<'_>, _: Args<'_>, reply: &mut Reply) -> Done {
    let now = millis(at.now());
    reply.array(2);
    reply.text(&(now / 1000).to_string());
    reply.text(&(now % 1000 * 1000).to_string());
    Ok(())
}

fn memory_usage(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(2);
    match (args.get(3), args.get(4), args.len()) {
        (None, ..) => {}
        // SAMPLES has no effect, because the size of the sample is fixed.
        (Some(word), Some(count), 5) if word.eq_ignore_ascii_case(b"samples") => {
            parse_integer(count)?;
        }
        _ => return Err(Failure::Syntax),
    }
    let bytes = at.value(key, |value| match value {
        Value::String(text) => Some(STRING_OVERHEAD + key.len() + text.bytes().len()),
        other => other.members().map(|members| members.bytes()),
    });
    match bytes {
        Some(bytes) => reply.count(bytes),
        None => reply.null(),
    }
    Ok(())
}
