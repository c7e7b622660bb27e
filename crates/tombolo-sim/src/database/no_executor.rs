//! Takes the place of the executor in a build without the feature `redis`. The schedules of
//! `check_resolver` have no database, and never come here.

use crate::reference::{Command, Reply};
use tombolo_data::Transaction;

fn refuse() -> ! {
    panic!("this schedule has clients of Redis. Turn on the feature `redis` of tombolo-sim")
}

pub(super) fn procedure() -> &'static str {
    refuse()
}

pub(crate) fn serve(_: &mut Transaction<'_>, _: &[u8]) -> Vec<u8> {
    refuse()
}

pub(super) fn call(_: impl Iterator<Item = Vec<u8>>, _: bool) -> Vec<u8> {
    refuse()
}

pub(super) fn replies(_: &[u8], _: fn(&[u8]) -> Reply) -> Vec<Reply> {
    refuse()
}

pub(super) fn needs_leader(_: &Command) -> bool {
    refuse()
}
