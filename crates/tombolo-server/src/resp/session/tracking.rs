//! The state of a connection with `CLIENT TRACKING`, whose client caches what it reads.
//!
//! The dispatch calls [`Tracking::begin_command`] before a data command and
//! [`Tracking::end_command`] after it. `begin_command` registers the keys that the command will
//! read, so that their next change sends the client an invalidation (see `notify`).
//!
//! Invariant: a key is registered before it is read. A concurrent write can then cause a needless
//! invalidation, but never a missed one.
//!
//! With `NOLOOP`, a client wants no invalidations for its own writes. The table's change feed does
//! not say which client made a change. So the invalidations of the keys that a command may write
//! are deferred while it runs, and `end_command` compares each key's last write with the *receipt*,
//! the id, of the command's own write.

use std::sync::Arc;

use tombolo_node::{RawTable, Receipt};
use tombolo_redis::protocol::{Args, Failure, parse_i64};
use tombolo_redis::spec::{self, FLUSHES, READ, Spec, WRITE};

use crate::resp::invalidations::CommandKeys;
use crate::resp::notify::{FollowedTable, Notifier};

/// Server-side state of a connection that has CLIENT TRACKING on.
pub(crate) struct Tracking {
    notifier: Arc<Notifier>,
    client: u64,
    pub(crate) options: TrackingOptions,
    /// Choice of CLIENT CACHING for the next command or transaction.
    pub(crate) caching: Option<bool>,
    /// Choice of CLIENT CACHING for the current command or transaction.
    current: Option<bool>,
    /// The selected table, with the keys that clients have read in it.
    followed: Arc<FollowedTable>,
    writing: Option<PendingOwnWrite>,
    /// The keys of the current command. Their invalidations go behind its reply, so every tracked
    /// read must be recorded here.
    pub(crate) command: CommandKeys,
}

impl Drop for Tracking {
    fn drop(&mut self) {
        self.end_command(None);
        self.notifier.caches.leave(self.client);
    }
}

impl Tracking {
    /// Turns tracking on for a client, or replaces its options.
    pub(crate) fn replace(
        old: &mut Option<Box<Tracking>>,
        notifier: &Arc<Notifier>,
        client: u64,
        table: &RawTable,
        options: TrackingOptions,
    ) {
        // Count the client first. Otherwise the table's task could find no interested client, and
        // stop.
        notifier.caches.enter();
        // The current command may be a transaction that has read keys already.
        let command = old.as_mut().map(|it| std::mem::take(&mut it.command)).unwrap_or_default();
        // Drop the old state first, because dropping it removes the client's prefixes.
        *old = None;
        if options.broadcast {
            notifier.caches.broadcast(client, options.prefixes.clone());
        }
        *old = Some(Box::new(Tracking {
            followed: notifier.follow(table),
            notifier: Arc::clone(notifier),
            client,
            options,
            caching: None,
            current: None,
            writing: None,
            command,
        }));
    }

    /// Returns the memory of the client's `BCAST` prefixes, in bytes. They are stored twice: here,
    /// and in the server's list of broadcast clients.
    pub(crate) fn memory_bytes(&self) -> usize {
        2 * self
            .options
            .prefixes
            .iter()
            .map(|prefix| size_of_val(prefix) + prefix.len())
            .sum::<usize>()
    }

    /// Switches tracking to the table that the connection has just selected.
    pub(crate) fn follow(&mut self, table: &RawTable) {
        self.end_command(None);
        self.followed = self.notifier.follow(table);
    }

    /// Makes the latest `CLIENT CACHING` apply to the command or transaction that starts now.
    pub(crate) fn take_caching_choice(&mut self) {
        self.current = self.caching.take();
    }

    /// True if the client caches what the current command reads.
    pub(crate) fn caches(&self) -> bool {
        // With OPTIN, only reads after CLIENT CACHING YES are tracked. Otherwise reads are tracked
        // by default.
        !self.options.broadcast && self.current.unwrap_or(!self.options.opt_in)
    }

    /// Returns true for a write that neither adds to the client's cache nor invalidates a part of
    /// it. Such a command needs no [`Tracking::begin_command`]. The caller may hold the table's
    /// lock.
    pub(crate) fn is_unaffected_by(&self, spec: &Spec, args: Args<'_>) -> bool {
        if !spec.has(WRITE) || spec.has(READ | FLUSHES) {
            return false;
        }
        let TrackingOptions { broadcast, prefixes, .. } = &self.options;
        if !broadcast {
            return !self.followed.readers.may_have_read(self.client, spec.keys_of(args));
        }
        let has_prefix = |key: &[u8]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        !prefixes.is_empty() && !spec.keys_of(args).any(has_prefix)
    }

    /// Registers keys that are about to be read, unless the client will not cache them.
    fn track_reads<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) {
        // A client in broadcast mode caches its reads too, although they need no tracking.
        self.command.is_cached |= self.options.broadcast || self.caches();
        if self.caches() {
            let FollowedTable { table, readers, .. } = &*self.followed;
            keys.for_each(|key| readers.track_read(&self.notifier.caches, self.client, table, key));
        }
    }

    /// Records the keys of a data command that is about to run, alone or in a transaction.
    pub(crate) fn record_keys(&mut self, spec: &Spec, args: Args<'_>) {
        self.command.keys.extend(spec.keys_of(args).map(Box::from));
        self.command.flushes |= spec.has(FLUSHES);
        // The keys that a script reads are known only when it ends; see
        // `Tracking::track_script_read`.
        if spec.has(READ) && !matches!(spec.run, spec::Run::Script(_)) {
            self.track_reads(spec.keys_of(args));
        }
    }

    /// Registers a key that a script has already read. `has_changed` must say whether the key has
    /// changed since that read. It is called after the registration, so that no change is missed.
    /// If it returns true, the client gets an invalidation at once.
    pub(crate) fn track_script_read(&mut self, key: &[u8], has_changed: impl FnOnce() -> bool) {
        self.command.keys.insert(key.into());
        self.track_reads([key].into_iter());
        if self.caches() && has_changed() {
            self.followed.readers.invalidate_missed(&self.notifier.caches, self.client, key);
        }
    }

    /// Prepares client-side caching for a data command that is about to run outside of a
    /// transaction, and records the command's keys. [`Tracking::end_command`] must follow.
    ///
    /// A client with `CLIENT TRACKING ON NOLOOP` must get no invalidation for its own writes.
    /// Suppose that it sends `SET x 1` to node B, while another client writes `x` on node A. B may
    /// see a change of `x` before the `SET` has returned, and cannot tell yet whose change that is.
    /// So this function holds back the client's invalidations of the keys that the command may
    /// write. `end_command` drops them if the key's latest change is the client's own, and
    /// otherwise sends them.
    pub(crate) fn begin_command(&mut self, spec: &Spec, args: Args<'_>) {
        let is_script = matches!(spec.run, spec::Run::Script(_));
        self.record_keys(spec, args);
        if !self.options.no_loop || !spec.has(WRITE) || self.writing.is_some() {
            return;
        }
        let [first, others] = spec.access(args);
        let is_written =
            |(index, _): &(usize, _)| if *index == 0 { first.writes } else { others.writes };
        let keys = spec.keys_of(args).enumerate().filter(is_written).map(|(_, key)| key.to_vec());
        let keys: Vec<Vec<u8>> = keys.collect();
        keys.iter().for_each(|key| self.followed.readers.defer(self.client, key));
        self.writing = Some(PendingOwnWrite { keys, is_script });
    }

    /// Ends an attempt of a command. For a `NOLOOP` client, [`Tracking::begin_command`] has held
    /// back the invalidations of the command's keys. This sends those that other clients' writes
    /// have caused. `written` is the command's last write, if it has made any.
    pub(crate) fn end_command(&mut self, written: Option<Receipt>) {
        let Some(PendingOwnWrite { keys, is_script }) = self.writing.take() else { return };
        let FollowedTable { table, readers, .. } = &*self.followed;
        // Read this write's changes from the feed now, while their invalidations are still
        // deferred.
        self.notifier.catch_up(table);
        for key in keys {
            let is_own = written.is_some_and(|own| match table.last_write(&key) {
                // A script need not write the keys that it declares. So a change is the script's
                // own only if it has exactly this receipt.
                last if is_script => last == Some(own),
                Some(last) => last.origin() == own.origin() && last.sequence() <= own.sequence(),
                None => true,
            });
            readers.release(&self.notifier.caches, self.client, &key, is_own);
        }
    }
}

/// The keys that the current command of a `NOLOOP` client may write. Their invalidations are
/// deferred until it is known whose write caused them.
struct PendingOwnWrite {
    keys: Vec<Vec<u8>>,
    is_script: bool,
}

/// Maximum number of prefixes per client. Every changed key is compared with all of them.
const MAX_PREFIXES: usize = 1024;

/// Options of CLIENT TRACKING ON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrackingOptions {
    pub(crate) redirect: Option<u64>,
    pub(crate) broadcast: bool,
    pub(crate) prefixes: Vec<Vec<u8>>,
    pub(crate) opt_in: bool,
    pub(crate) opt_out: bool,
    pub(crate) no_loop: bool,
}

impl TrackingOptions {
    /// Parses the arguments after `ON`.
    pub(crate) fn parse(args: Args<'_>) -> Result<TrackingOptions, Failure> {
        let mut options = TrackingOptions::default();
        let mut rest = args.from(3);
        while let Some(arg) = rest.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"redirect" => {
                    let id = rest.next().ok_or(Failure::Syntax)?;
                    let id = parse_i64(id).ok_or(Failure::NotInteger)?;
                    options.redirect = Some(id as u64);
                }
                b"prefix" => options.prefixes.push(rest.next().ok_or(Failure::Syntax)?.to_vec()),
                b"bcast" => options.broadcast = true,
                b"optin" => options.opt_in = true,
                b"optout" => options.opt_out = true,
                b"noloop" => options.no_loop = true,
                _ => return Err(Failure::Syntax),
            }
        }
        options.check()?;
        Ok(options)
    }

    fn check(&self) -> Result<(), Failure> {
        self.check_count()?;
        let refusal = if !self.prefixes.is_empty() && !self.broadcast {
            "ERR PREFIX option requires BCAST mode to be enabled"
        } else if self.opt_in && self.opt_out {
            "ERR You can't specify both OPTIN mode and OPTOUT mode"
        } else if self.broadcast && (self.opt_in || self.opt_out) {
            "ERR OPTIN and OPTOUT are not compatible with BCAST"
        } else {
            // Compare each prefix only with the later ones, so that each pair is checked once.
            let mut given = self.prefixes.iter().enumerate();
            return given.try_for_each(|(index, prefix)| {
                check_overlap(prefix, "another provided", &self.prefixes[index + 1..])
            });
        };
        Err(Failure::other(refusal))
    }

    fn check_count(&self) -> Result<(), Failure> {
        let fits = self.prefixes.len() <= MAX_PREFIXES;
        let refusal =
            || Failure::Other(format!("ERR a client can track at most {MAX_PREFIXES} prefixes"));
        if fits { Ok(()) } else { Err(refusal()) }
    }

    /// Adds the prefixes of earlier calls. Prefixes of one client must not overlap.
    pub(crate) fn join(&mut self, old: &TrackingOptions) -> Result<(), Failure> {
        // A client can add prefixes, but must switch tracking off to change its mode.
        if self.broadcast != old.broadcast {
            return Err(switched("BCAST mode on/off"));
        }
        if self.opt_in && old.opt_out || self.opt_out && old.opt_in {
            return Err(switched("OPTIN/OPTOUT mode"));
        }
        let mut given = self.prefixes.iter();
        given.try_for_each(|prefix| check_overlap(prefix, "an existing", &old.prefixes))?;
        self.prefixes.extend(old.prefixes.iter().cloned());
        self.check_count()
    }
}

fn switched(what: &str) -> Failure {
    Failure::Other(format!(
        "ERR You can't switch {what} before disabling tracking for this client, and then \
         re-enabling it with a different mode."
    ))
}

/// Refuses a prefix that begins with one of `others`, or with which one of `others` begins.
fn check_overlap(prefix: &[u8], which: &str, others: &[Vec<u8>]) -> Result<(), Failure> {
    let overlaps = |other: &&Vec<u8>| prefix.starts_with(other) || other.starts_with(prefix);
    let Some(other) = others.iter().find(overlaps) else { return Ok(()) };
    let [prefix, other] = [prefix, other].map(String::from_utf8_lossy);
    Err(Failure::Other(format!(
        "ERR Prefix '{prefix}' overlaps with {which} prefix '{other}'. Prefixes for a single \
         client must not overlap."
    )))
}
