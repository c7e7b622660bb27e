//! Commands that search keys: SCAN, KEYS and RANDOMKEY.

use tombolo_data::Transaction;

use super::keys::type_name;
use crate::{
    commands::paging::{Options, Pattern, begin_page},
    protocol::{Args, Reply},
    spec::Done,
};

pub(super) fn scan(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let Options { cursor, pattern, count, wanted, .. } = Options::parse(args, None)?;
    let mut pattern = Pattern::new(at, pattern);
    let mut keys = Vec::new();
    let next = at.scan(cursor, count, |key| {
        if pattern.matches(key) {
            keys.push(key.to_vec());
        }
    });
    pattern.finish()?;
    if let Some(wanted) = wanted {
        keys.retain(|key| wanted.eq_ignore_ascii_case(at.value(key, type_name).as_bytes()));
    }
    begin_page(next, keys.len(), reply);
    keys.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

pub(super) fn keys(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let start = reply.len();
    let mut pattern = Pattern::new(at, Some(args.at(1)));
    let mut count = 0;
    at.for_each_key(|key| {
        if pattern.matches(key) {
            reply.bulk(key);
            count += 1;
        }
    });
    pattern.finish()?;
    reply.put_before(start, |reply| reply.array(count));
    Ok(())
}

pub(super) fn randomkey(at: &mut Transaction<'_>, _: Args<'_>, reply: &mut Reply) -> Done {
    reply.bulk_or_null(at.random_key().as_deref());
    Ok(())
}
