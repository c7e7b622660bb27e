//! Commands that search keys: SCAN, KEYS and RANDOMKEY.

use tombolo_data::Transaction;

use super::keys::type_name;
use crate::{
    commands::paging::{ScanOptions, ScanPattern, begin_page},
    protocol::{Args, Reply},
    spec::CommandResult,
};

pub(super) fn scan(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let ScanOptions { cursor, pattern, count, wanted, .. } = ScanOptions::parse(args, None)?;
    let mut pattern = ScanPattern::new(txn, pattern);
    let mut keys = Vec::new();
    let next = txn.scan(cursor, count, |key| {
        if pattern.matches(key) {
            keys.push(key.to_vec());
        }
    });
    pattern.finish()?;
    if let Some(wanted) = wanted {
        keys.retain(|key| wanted.eq_ignore_ascii_case(txn.value(key, type_name).as_bytes()));
    }
    begin_page(next, keys.len(), reply);
    keys.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

pub(super) fn keys(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let start = reply.len();
    let mut pattern = ScanPattern::new(txn, Some(args.at(1)));
    let mut count = 0;
    txn.for_each_key(|key| {
        if pattern.matches(key) {
            reply.bulk(key);
            count += 1;
        }
    });
    pattern.finish()?;
    reply.put_before(start, |reply| reply.array(count));
    Ok(())
}

pub(super) fn randomkey(
    txn: &mut Transaction<'_>,
    _: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    reply.bulk_or_null(txn.random_key().as_deref());
    Ok(())
}
