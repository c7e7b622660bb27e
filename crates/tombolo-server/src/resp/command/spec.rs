//! The description of a command: a row of the command table (`rows.rs`, `types/rows.rs`).

use tombolo::raw::Transaction;

use super::{
    super::{parser::Args, reply::Reply, session::Session},
    CommandResult, atomic,
    category::Category,
    inside::Caller,
    types,
};

/// Description and implementation of a command.
#[derive(Clone, Copy)]
pub(crate) struct Spec {
    /// Name in lower case. For subcommands with the command in front, as in `client|list`.
    pub(crate) name: &'static str,
    /// Number of words, including the name. A negative number gives the minimum, as in Redis.
    pub(crate) arity: i64,
    flags: u16,
    pub(crate) keys: Keys,
    pub(crate) group: &'static str,
    /// Arguments in the notation of Redis's manual.
    pub(crate) usage: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) run: Run,
    /// Parses the command if it is one atomic operation.
    pub(crate) atomic: Option<atomic::Parse>,
    /// Executes the command inside a transaction or a script. Atomic operations need no such
    /// function.
    pub(crate) inside: Option<RunInside>,
    /// The function of a command on hashes, sets, sorted sets or lists.
    pub(crate) typed: Option<types::Command>,
    /// Executes the command inside a transaction or a script, if that depends on the client: a
    /// script, or SELECT.
    pub(crate) by_caller: Option<RunByCaller>,
    /// Categories besides those that follow from the flags. By default, that of the group.
    pub(crate) categories: Option<&'static [Category]>,
    pub(crate) subcommands: &'static [Spec],
}

pub(crate) type Run = fn(&mut Session, Args<'_>, &mut Reply) -> CommandResult;
pub(crate) type RunInside = fn(&mut Transaction, Args<'_>, &mut Reply) -> CommandResult;
pub(crate) type RunByCaller = fn(&mut Transaction, &Caller, Args<'_>, &mut Reply) -> CommandResult;

/// Positions of the keys among the words: first, last (negative: counted from the end), and step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Keys(pub(crate) i64, pub(crate) i64, pub(crate) i64);

/// Flag: the command reads the selected table.
pub(crate) const READ: u16 = 1;
/// Flag: the command writes to the selected table.
pub(crate) const WRITE: u16 = 1 << 1;
/// Flag: the command takes constant, short time, however large the table is.
pub(crate) const FAST: u16 = 1 << 2;
/// Flag: the command is available before authentication.
pub(crate) const NO_AUTH: u16 = 1 << 3;
/// Flag: the command administers the server rather than accessing data.
pub(crate) const ADMIN: u16 = 1 << 4;
/// Flag: the command needs a table with one value per key, not a bag.
pub(crate) const VALUES: u16 = 1 << 5;
/// Flag: the command must take effect only once per island, so the leader executes it.
pub(crate) const LEADER: u16 = 1 << 6;
/// Flag: the command is available to a RESP2 client that has subscribed to channels.
pub(crate) const LISTENING: u16 = 1 << 7;
/// Flag: the command is executed immediately even after MULTI, and is not queued.
pub(crate) const AT_ONCE: u16 = 1 << 8;
/// Flag: the command blocks until there is an element to pop.
pub(crate) const BLOCKING: u16 = 1 << 9;
/// Flag: the command's own function handles keys of any type.
pub(crate) const ANY_TYPE: u16 = 1 << 10;

impl Spec {
    /// Returns the name without the parent command: `list` for `client|list`.
    pub(crate) fn own_name(&self) -> &'static str {
        self.name.rsplit_once('|').map_or(self.name, |(_, own)| own)
    }

    pub(crate) fn takes(&self, words: usize) -> bool {
        let words = words as i64;
        if self.arity < 0 { words >= -self.arity } else { words == self.arity }
    }

    /// True if any of `flags` is set.
    pub(crate) fn has(&self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    /// True if the command is served before the node knows the users of its cluster. These are the
    /// commands with which clients connect, and with which operators see why the node waits.
    pub(crate) fn works_while_joining(&'static self) -> bool {
        const OTHERS: [&str; 8] = [
            "info",
            "time",
            "role",
            "acl|whoami",
            "config|get",
            "tombolo|status",
            "tombolo|progress",
            "tombolo|forget",
        ];
        let group = super::lookup::command_of(self).group;
        matches!(group, "connection" | "transactions") && !self.has(ADMIN)
            || self.has(LISTENING)
            || self.name.starts_with("command")
            || OTHERS.contains(&self.name)
    }

    pub(crate) fn is_fast(&self) -> bool {
        self.has(FAST)
    }

    /// True if the command mostly takes less time than reading the clock twice.
    pub(crate) fn is_short(&self) -> bool {
        self.is_fast() || self.has(VALUES) && self.keys == ONE
    }

    /// The keys among the words of a command.
    pub(crate) fn keys_of<'a>(&self, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.key_positions(args.len()).filter_map(move |at| args.get(at))
    }

    /// Returns the positions of the keys in a command of `words` words.
    pub(crate) fn key_positions(&self, words: usize) -> impl Iterator<Item = usize> + use<> {
        let Keys(first, last, step) = self.keys;
        let last = if last < 0 { words as i64 + last } else { last };
        let positions = (first..=last).step_by(step.max(1) as usize);
        // A command without keys has the positions 0, 0, 0.
        positions.filter(|at| *at > 0).map(|at| at as usize)
    }

    /// Position of the word that says how many keys follow it.
    pub(crate) fn key_count_at(&self) -> Option<usize> {
        self.usage.split(' ').position(|word| word == "numkeys").map(|place| place + 1)
    }

    /// True if the command has keys among its words.
    pub(crate) fn has_keys(&self) -> bool {
        self.group != "pubsub" && (self.keys != NONE || self.key_count_at().is_some())
    }

    /// True if scripts may call the command.
    pub(crate) fn is_for_scripts(&self) -> bool {
        self.group != SCRIPTING && !self.has(BLOCKING) && self.is_for_transactions()
    }

    /// True if the command can be executed in a transaction.
    pub(crate) fn is_for_transactions(&self) -> bool {
        let is_command = self.inside.is_some() || self.atomic.is_some() || self.typed.is_some();
        is_command || self.by_caller.is_some()
    }

    /// The first key among the words of a command, if there is one.
    pub(crate) fn first_key<'a>(&self, args: Args<'a>) -> Option<&'a [u8]> {
        // The keys of a script follow its source and the number of keys.
        let place = if self.group == SCRIPTING { 3 } else { usize::try_from(self.keys.0).ok()? };
        args.get(place).filter(|_| place > 0)
    }

    /// Declares the subcommand's fourth word as its key.
    pub(super) const fn on_key_of_table(self) -> Spec {
        Spec { keys: Keys(3, 3, 1), ..self }
    }

    /// Declares the subcommand's third word as its key.
    pub(super) const fn on_key(self) -> Spec {
        Spec { keys: Keys(2, 2, 1), ..self }
    }

    /// The same command, executed by another function.
    pub(crate) fn run_by(&self, run: Run) -> Spec {
        Spec { run, ..*self }
    }

    /// The command is one atomic operation, which the island's leader executes.
    pub(super) const fn atomically(self, parse: atomic::Parse) -> Spec {
        Spec { atomic: Some(parse), ..self }
    }

    /// The command also runs after MULTI and in scripts.
    pub(super) const fn inside(self, run: RunInside) -> Spec {
        Spec { inside: Some(run), ..self }
    }

    /// The command also runs after MULTI and in scripts, by a function that has to know the client.
    pub(super) const fn by_caller(self, run: RunByCaller) -> Spec {
        Spec { by_caller: Some(run), ..self }
    }

    /// Lists the command in these categories instead of its group's category.
    pub(super) const fn listed_in(self, categories: &'static [Category]) -> Spec {
        Spec { categories: Some(categories), ..self }
    }

    pub(super) const fn with(self, subcommands: &'static [Spec]) -> Spec {
        Spec { subcommands, ..self }
    }
}

/// Group of the commands that run scripts.
pub(super) const SCRIPTING: &str = "scripting";

pub(crate) const NONE: Keys = Keys(0, 0, 0);
pub(crate) const ONE: Keys = Keys(1, 1, 1);
pub(crate) const BOTH: Keys = Keys(1, 2, 1);
pub(crate) const ALL: Keys = Keys(1, -1, 1);
pub(crate) const PAIRS: Keys = Keys(1, -1, 2);

/// A command on strings, or on no key at all.
#[expect(clippy::too_many_arguments, reason = "one row of a table, and the rows are aligned")]
pub(super) const fn row(
    name: &'static str,
    arity: i64,
    flags: u16,
    keys: Keys,
    group: &'static str,
    usage: &'static str,
    summary: &'static str,
    run: Run,
) -> Spec {
    Spec {
        name,
        arity,
        flags,
        keys,
        group,
        usage,
        summary,
        run,
        atomic: None,
        inside: None,
        typed: None,
        by_caller: None,
        categories: None,
        subcommands: &[],
    }
}

/// A command on hashes, sets, sorted sets or lists.
#[expect(clippy::too_many_arguments, reason = "one row of a table, and the rows are aligned")]
pub(crate) const fn typed(
    name: &'static str,
    arity: i64,
    flags: u16,
    keys: Keys,
    group: &'static str,
    usage: &'static str,
    summary: &'static str,
    command: types::Command,
) -> Spec {
    let row = row(name, arity, flags, keys, group, usage, summary, types::execute);
    Spec { typed: Some(command), ..row }
}

/// A subcommand. It has no keys, and belongs to the group of its command.
pub(super) const fn sub(
    name: &'static str,
    arity: i64,
    flags: u16,
    usage: &'static str,
    summary: &'static str,
    run: Run,
) -> Spec {
    row(name, arity, flags, NONE, "", usage, summary, run)
}
