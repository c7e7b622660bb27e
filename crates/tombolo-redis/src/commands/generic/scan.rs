//! Commands that search keys: SCAN, KEYS and RANDOMKEY.

use tombolo_core::glob::Matcher;
use tombolo_data::Transaction;

use super::keys::type_name;
use crate::{
    commands::paging::{Options, begin_page},
    protocol::{Args, Failure, Reply},
    spec::Done,
};

/// Number of keys after which the work limit of a pattern begins anew.
const STEP: usize = 256;

pub(super) fn scan(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let Options { cursor, pattern, count, wanted, .. } = Options::parse(args, None)?;
    let mut matcher = pattern.map(Matcher::new);
    let mut keys = Vec::new();
    let next = at.scan(cursor, count, |key| {
        if matcher.as_mut().is_none_or(|matcher| matcher.matches(key)) {
            keys.push(key.to_vec());
        }
    });
    if matcher.is_some_and(|matcher| matcher.gave_up()) {
        return Err(Failure::Pattern);
    }
    if let Some(wanted) = wanted {
        keys.retain(|key| wanted.eq_ignore_ascii_case(at.value(key, type_name).as_bytes()));
    }
    begin_page(next, keys.len(), reply);
    keys.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

pub(super) fn keys(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let start = reply.len();
    let mut matcher = Matcher::new(args.at(1));
    let mut seen = 0_usize;
    let mut count = 0;
    at.for_each_key(|key| {
        seen += 1;
        if matcher.gave_up() {
            return;
        }
        // The work is limited for each step, so that a table of any size can be searched.
        if seen.is_multiple_of(STEP) {
            matcher.go_on();
        }
        if matcher.matches(key) {
            reply.bulk(key);
            count += 1;
        }
    });
    if matcher.gave_up() {
        return Err(Failure::Pattern);
    }
    reply.put_before(start, |reply| reply.array(count));
    Ok(())
}

pub(super) fn randomkey(at: &mut Transaction<'_>, _: Args<'_>, reply: &mut Reply) -> Done {
    reply.bulk_or_null(at.random_key().as_deref());
    Ok(())
}
