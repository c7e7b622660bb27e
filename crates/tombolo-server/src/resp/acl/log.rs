//! The log of refused commands, HTTP requests and logins, for `ACL LOG`.
//!
//! Each node has its own log. As in Redis, repeated refusals of the same kind share one entry with
//! a count, so a client that retries in a loop does not push out the other entries.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use tokio::time::Instant;
use tombolo_redis::protocol::quoted;

use crate::lock::lock;
use crate::time::unix_millis;
use crate::timeouts::{ACL_LOG_GROUPING_WINDOW, WRONG_PASSWORD_LOG_INTERVAL};

/// Default of the maximum number of entries in the log.
const DEFAULT_MAX_ENTRIES: usize = 128;
/// Number of recent entries that are searched for an equal refusal. If there is one, its count is
/// increased instead of adding an entry.
const MAX_SEARCHED_ENTRIES: usize = 10;
/// Maximum number of bytes that are kept of a key, a channel or a user name.
const OBJECT_BYTES: usize = 1024;

/// Context in which a command was refused. The names are Redis's, except for HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Context {
    TopLevel,
    Multi,
    Script,
    Http,
}

impl Context {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Context::TopLevel => "toplevel",
            Context::Multi => "multi",
            Context::Script => "lua",
            Context::Http => "http",
        }
    }
}

/// The reasons that `INFO` counts, each with its name in the field `acl_access_denied_…`.
const COUNTED_REASONS: [(&str, &str); 4] =
    [("auth", "auth"), ("command", "cmd"), ("key", "key"), ("channel", "channel")];

/// An entry of the log: one or more equal refusals.
#[derive(Clone, Debug)]
pub(crate) struct AclLogEntry {
    pub(crate) id: u64,
    pub(crate) count: u64,
    /// Times of the first and the latest refusal, in Unix milliseconds.
    pub(crate) created: u64,
    pub(crate) updated: u64,
    pub(crate) refusal: Refusal,
}

/// A command, a request or a login that was refused.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    /// Reason for the refusal: `command`, `key`, `channel`, `database`, or `auth`.
    pub(crate) reason: &'static str,
    pub(crate) context: Context,
    /// The refused command, key or channel.
    pub(crate) object: Vec<u8>,
    pub(crate) user: String,
    /// Description of the client, in the format of CLIENT LIST.
    pub(crate) client: String,
    pub(crate) latest: Instant,
}

/// The refusals of a node, which `ACL LOG` shows. It keeps 128 entries by default.
#[derive(Debug)]
pub struct AclLog {
    /// Maximum number of entries: the setting `acllog-max-len`.
    pub(crate) max_entries: AtomicUsize,
    entries: Mutex<VecDeque<AclLogEntry>>,
    next_id: AtomicU64,
    /// Number of refusals for each reason of [`COUNTED_REASONS`].
    totals: [AtomicU64; 4],
    wrong_passwords: Mutex<WrongPasswords>,
}

impl Default for AclLog {
    fn default() -> AclLog {
        AclLog {
            max_entries: DEFAULT_MAX_ENTRIES.into(),
            entries: Mutex::default(),
            next_id: AtomicU64::default(),
            totals: Default::default(),
            wrong_passwords: Mutex::default(),
        }
    }
}

impl AclLog {
    /// Logs a warning about a wrong password. Attempts in quick succession share one warning.
    pub(crate) fn warn_of_wrong_password(&self, client: SocketAddr) {
        let mut wrong = lock(&self.wrong_passwords);
        wrong.count += 1;
        if wrong.logged.is_none_or(|at| at.elapsed() >= WRONG_PASSWORD_LOG_INTERVAL) {
            let count = wrong.count;
            let noun = if count == 1 { "login" } else { "logins" };
            tracing::warn!(
                "refused {count} {noun} with a wrong password, the latest from {client}; ACL LOG \
                 lists the attempts"
            );
            *wrong = WrongPasswords { count: 0, logged: Some(Instant::now()) };
        }
    }

    pub(crate) fn add(&self, mut new: Refusal) {
        new.object.truncate(OBJECT_BYTES);
        new.object.shrink_to_fit();
        // Truncate the name, because a client that fails to authenticate can send a name of any
        // length.
        new.user = quoted(new.user.as_bytes(), OBJECT_BYTES);
        if let Some(at) = COUNTED_REASONS.iter().position(|(reason, _)| *reason == new.reason) {
            self.totals[at].fetch_add(1, Relaxed);
        }
        let mut entries = lock(&self.entries);
        let is_same = |AclLogEntry { refusal: old, .. }: &AclLogEntry| {
            old.reason == new.reason
                && old.context == new.context
                && old.object == new.object
                && old.user == new.user
                && new.latest.duration_since(old.latest) <= ACL_LOG_GROUPING_WINDOW
        };
        let known = entries.iter().take(MAX_SEARCHED_ENTRIES).position(is_same);
        // An equal entry moves to the front, and keeps its count.
        let old = known.and_then(|index| entries.remove(index));
        let updated = unix_millis();
        entries.push_front(AclLogEntry {
            id: old.as_ref().map_or_else(|| self.next_id.fetch_add(1, Relaxed), |old| old.id),
            count: old.as_ref().map_or(1, |old| old.count + 1),
            created: old.map_or(updated, |old| old.created),
            updated,
            refusal: new,
        });
        entries.truncate(self.max_entries.load(Relaxed));
    }

    /// Returns up to `max_entries` entries, the newest first.
    pub(crate) fn latest(&self, max_entries: usize) -> Vec<AclLogEntry> {
        lock(&self.entries).iter().take(max_entries).cloned().collect()
    }

    /// The number of refusals for each reason, by its name in INFO.
    pub(crate) fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        COUNTED_REASONS
            .iter()
            .zip(&self.totals)
            .map(|((_, name), total)| (*name, total.load(Relaxed)))
    }

    pub(crate) fn reset_totals(&self) {
        self.totals.iter().for_each(|total| total.store(0, Relaxed));
    }

    pub(crate) fn clear(&self) {
        lock(&self.entries).clear();
    }
}

#[derive(Debug, Default)]
struct WrongPasswords {
    /// Number of refused logins since the last warning in the node's log.
    count: u64,
    /// Time of the last warning in the node's log.
    logged: Option<Instant>,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;
    use tokio::time::Instant;

    use super::{AclLog, Context, Refusal};

    #[test]
    fn equal_refusals_are_counted_together() {
        let log = AclLog::default();
        let start = Instant::now();
        let refuse = |object: &[u8], seconds| {
            let object = object.to_vec();
            let latest = start + Duration::from_secs(seconds);
            let [user, client] = ["u", "c"].map(str::to_owned);
            let context = Context::TopLevel;
            log.add(Refusal { reason: "key", context, object, user, client, latest });
        };
        refuse(b"a", 0);
        refuse(b"b", 1);
        refuse(b"a", 60);
        refuse(b"b", 62);
        let entries = log.latest(9);
        let seen: Vec<_> =
            entries.iter().map(|it| (&it.refusal.object[..], it.count, it.id)).collect();
        assert_eq!(seen, [(&b"b"[..], 1, 2), (b"a", 2, 0), (b"b", 1, 1)]);
        let [user, client] = ["ü".repeat(9_999), String::new()];
        let object = Vec::new();
        let context = Context::TopLevel;
        log.add(Refusal { reason: "auth", context, object, user, client, latest: start });
        assert_eq!(log.latest(1)[0].refusal.user.len(), 1_024);
        (0..200).for_each(|number: u32| refuse(&number.to_be_bytes(), 0));
        assert_eq!(log.latest(usize::MAX).len(), 128);
        log.clear();
        assert!(log.latest(1).is_empty());
    }
}
