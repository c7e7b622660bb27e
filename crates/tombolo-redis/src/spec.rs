//! The entry of a command in the command table: all facts about it, and the function that runs it.
//!
//! Many parts of the server need to know something about a command. ACL needs its keys, the
//! dispatch needs to know whether the leader must run it, and `COMMAND` and `HELP` describe it.
//! They all read one [`Spec`], so a new command is described only once. For example:
//!
//! ```text
//! command("getdel", 2, WRITE | FAST | LEADER, ONE, "key",
//!     "Deletes a key and returns its value.", Data(getdel))
//!     .reveals_content().removes(),
//! ```
//!
//! `GETDEL` has two arguments, counting its name, and the [first after the name](ONE) is a key. It
//! writes in constant time. The leader runs it, so that two clients cannot both get the value. A
//! user needs read permission as well as write permission, and a node that is out of memory still
//! accepts the command.
//!
//! Throughout this crate, the *position* of an argument counts from the command's name, which has
//! position 0.
//!
//! This file has the flags, [`Spec`] with its builders and queries, and then the types of its
//! fields: keys and permissions, execution and routing, and categories.

use std::ops::Range;
use std::time::Duration;

use tombolo_data::Transaction;

use crate::protocol::{Args, Command, Failure, ReplyBuffer, parse_i64};

/// Flag: the command reads the selected table.
pub const READ: u16 = 1;
/// Flag: the command may write to the selected table.
pub const WRITE: u16 = 1 << 1;
/// Flag: the command takes constant, short time, however large the table is.
pub const FAST: u16 = 1 << 2;
/// Flag: the command is available before authentication.
pub const NO_AUTH: u16 = 1 << 3;
/// Flag: the command administers the server rather than accessing data. It is then in the ACL
/// categories `@admin` and `@dangerous`.
pub const ADMIN: u16 = 1 << 4;
/// Flag: the leader runs the command, even in an `eventual` table ([`Route::Leader`]).
///
/// Set this if the command decides something from the current value. For example, two nodes that
/// each ran `LPOP` on their own copy could return the same element.
pub(crate) const LEADER: u16 = 1 << 6;
/// Flag: the command is available to a RESP2 client that has subscribed to channels.
pub const WHILE_SUBSCRIBED: u16 = 1 << 7;
/// Flag: the command is executed immediately even after MULTI, and is not queued.
pub const NOT_QUEUED: u16 = 1 << 8;
/// Flag: the command writes no key, but Redis treats it as a write during `CLIENT PAUSE WRITE` and
/// in read-only scripts. `PUBLISH` is an example.
pub const MAY_REPLICATE: u16 = 1 << 9;
/// Flag: the command is available while the node is joining its cluster, and does not know the
/// cluster's users yet. Clients need such commands to connect, and operators to see why the node is
/// waiting.
pub const WHILE_JOINING: u16 = 1 << 10;
/// Flag: the command deletes every key of the selected table.
pub const FLUSHES: u16 = 1 << 11;
/// Flag: the command only removes data. A node at its memory limit must still run it, because that
/// is how a client frees memory.
pub const REMOVES: u16 = 1 << 12;
/// Flag: the command reads the time by which the selected table expires its keys, as `TIME` does,
/// but reads no key.
pub const READS_TIME: u16 = 1 << 13;
/// Flag: the command wraps another, as in `TOMBOLO WITH id SET k v`. The inner command begins at
/// position [`WRAPPER_ARG_COUNT`], and ACL permissions are checked for the inner command.
pub(crate) const WRAPS: u16 = 1 << 14;

/// Number of arguments before the inner command in `TOMBOLO WITH id command …`.
pub(crate) const WRAPPER_ARG_COUNT: usize = 3;

/// The entry of one command or subcommand in the [`CommandTable`](crate::CommandTable).
#[derive(Clone, Copy)]
pub struct Spec {
    /// Name in lower case. A subcommand has the name of its parent in front, as in `client|list`.
    pub name: &'static str,
    /// Number of arguments, including the name. As in Redis, -3 means "at least 3".
    pub arity: i64,
    /// The keys at fixed positions.
    pub keys: Keys,
    /// Group in Redis's manual.
    pub group: Group,
    /// Arguments in the notation of Redis's manual.
    pub usage: &'static str,
    /// One sentence for COMMAND DOCS and HELP.
    pub summary: &'static str,
    /// The function that executes the command.
    pub run: Run,
    /// Index of this entry in the command table, which assigns it. It may differ between releases,
    /// so never send it to another node.
    pub number: u16,
    /// Number of subcommands. Their entries directly follow this one in the table.
    pub(crate) subcommands: u16,
    /// The ACL categories besides those that follow from the flags. `None` means the category of
    /// the group.
    pub(crate) categories: Option<&'static [Category]>,
    flags: u16,
    /// Position of the argument `numkeys`, which says how many keys follow it.
    numkeys_index: Option<usize>,
    /// Finds keys whose positions depend on the options, such as those after `STREAMS` in `XREAD`.
    find_keys: Option<fn(Args<'_>) -> Range<usize>>,
    /// Returns the distance between two keys in the range that `numkeys_index` or `find_keys`
    /// gives: 1 if the keys follow each other, and 2 if each key is followed by a value.
    key_step: fn(Args<'_>) -> usize,
    /// The options that name a destination key; see [`Spec::stores`].
    store: Option<StoreOptions>,
    channels: Option<Channels>,
    needs: KeyAccess,
    needs_on_all: Option<fn(Args<'_>) -> Option<Access>>,
    scope: Option<fn(Args<'_>) -> Scope>,
    /// Decides from the arguments whether the leader must run the command. With `None`, the flags
    /// decide.
    route: Option<fn(Args<'_>) -> Route>,
    /// For a command that takes elements: returns the name of the queue of blocked clients that
    /// must go first; see [`Spec::takes_from`].
    wait_queue: Option<fn(Args<'_>) -> &[u8]>,
    pub(crate) split_removal: Option<SplitRemovalFn>,
    /// For a command of the server: writes the reply when a script calls it. `None` if scripts must
    /// not call it.
    pub(crate) in_script: Option<fn(Args<'_>, &mut ReplyBuffer) -> CommandResult>,
}

/// The permissions that a command needs on its keys: either fixed ones for the first key and for
/// the other keys, or ones that depend on the arguments.
#[derive(Clone, Copy)]
enum KeyAccess {
    Always([Access; 2]),
    ByArguments(fn(Args<'_>) -> Access),
}

/// Creates the entry of a command. The command table sets its group, from the list that the entry
/// is in.
///
/// The permissions on keys follow from `flags`: [`READ`] needs read permission, and [`WRITE`] needs
/// write permission. The builder methods of [`Spec`] override this and the other defaults.
pub(crate) const fn command(
    name: &'static str,
    arity: i64,
    flags: u16,
    keys: Keys,
    usage: &'static str,
    summary: &'static str,
    run: Run,
) -> Spec {
    let access = Access { reads: flags & READ != 0, writes: flags & WRITE != 0 };
    Spec {
        name,
        arity,
        keys,
        group: Group::Server,
        usage,
        summary,
        run,
        number: 0,
        subcommands: 0,
        categories: None,
        flags,
        numkeys_index: None,
        find_keys: None,
        key_step: |_| 1,
        store: None,
        channels: None,
        needs: KeyAccess::Always([access; 2]),
        needs_on_all: None,
        scope: None,
        route: None,
        wait_queue: None,
        split_removal: None,
        in_script: None,
    }
}

/// Constructors, and builder methods that override the defaults of an entry.
impl Spec {
    /// Creates the entry of a command that the server executes itself, such as `CLIENT LIST`.
    pub const fn server(
        name: &'static str,
        arity: i64,
        flags: u16,
        group: Group,
        usage: &'static str,
        summary: &'static str,
    ) -> Spec {
        Spec { group, ..command(name, arity, flags, NONE, usage, summary, Run::Server(0)) }
    }

    /// Creates the entry of a command that only has subcommands, such as `OBJECT`. The entries of
    /// its subcommands must directly follow it.
    pub const fn container(name: &'static str, group: Group, summary: &'static str) -> Spec {
        Spec { group, ..command(name, -2, 0, NONE, "", summary, Run::Help) }
    }

    /// Creates the entry of a `HELP` subcommand, whose reply is generated from the other
    /// subcommands.
    pub const fn help(name: &'static str, group: Group) -> Spec {
        Spec { group, ..command(name, 2, 0, NONE, "", "This text.", Run::Help) }
    }

    /// Sets the positions of the keys.
    pub const fn keys(self, keys: Keys) -> Spec {
        Spec { keys, ..self }
    }

    /// Declares that the argument at `position` is `numkeys`, and that so many keys follow it. For
    /// example, `LMPOP 2 a b LEFT` has it at position 1.
    pub(crate) const fn numkeys_at(self, position: usize) -> Spec {
        Spec { numkeys_index: Some(position), ..self }
    }

    /// Declares that the positions of the keys depend on the options. `find` also gets invalid
    /// arguments, and should return an empty range for them.
    pub(crate) const fn keys_found_by(self, find: fn(Args<'_>) -> Range<usize>) -> Spec {
        Spec { find_keys: Some(find), ..self }
    }

    /// Declares that the command [wraps](WRAPS) another command.
    pub(crate) const fn wraps(self) -> Spec {
        Spec { flags: self.flags | WRAPS, ..self }
    }

    /// Declares that a value follows each key that [`Spec::keys_found_by`] finds.
    pub(crate) const fn in_pairs(self) -> Spec {
        self.keys_spaced_by(|_| 2)
    }

    /// Declares that the distance between two keys that [`Spec::keys_found_by`] finds depends on
    /// the arguments.
    pub(crate) const fn keys_spaced_by(self, key_step: fn(Args<'_>) -> usize) -> Spec {
        Spec { key_step, ..self }
    }

    /// Declares that the command only reads, unless an option names a destination key, as in
    /// `SORT k STORE d`.
    pub(crate) const fn stores(self, store: StoreOptions) -> Spec {
        Spec { store: Some(store), ..self.needs(Access::READ, Access::WRITE) }
    }

    /// Declares which arguments are pub/sub channels, so that ACL can check them.
    pub const fn channels(self, channels: Channels) -> Spec {
        Spec { channels: Some(channels), ..self }
    }

    /// Sets the permissions that a user needs on the first key, and on all other keys. For example,
    /// `COPY` needs to read its first key, and to write its second.
    pub const fn needs(self, first: Access, others: Access) -> Spec {
        Spec { needs: KeyAccess::Always([first, others]), ..self }
    }

    /// Declares that the reply shows at most the existence, type or size of a key, as `HLEN` does.
    /// Any permission on the key is then enough.
    pub(crate) const fn reveals_no_content(self) -> Spec {
        self.needs(Access::NEITHER, Access::NEITHER)
    }

    /// Declares that the reply shows the content of a key that the command writes, as `GETDEL`
    /// does. A user then needs both read and write permission.
    pub(crate) const fn reveals_content(self) -> Spec {
        self.needs(Access::BOTH, Access::BOTH)
    }

    /// Makes the permissions on the keys depend on the arguments. For example, `SET` needs read
    /// permission only with an option such as `GET`.
    pub(crate) const fn needs_by(self, needs: fn(Args<'_>) -> Access) -> Spec {
        Spec { needs: KeyAccess::ByArguments(needs), ..self }
    }

    /// Declares that the command may access keys that it does not name, as `SORT k BY weight_*`
    /// does. If `needs_on_all` returns `Some`, the user needs that permission on all keys.
    pub const fn needs_on_all(self, needs_on_all: fn(Args<'_>) -> Option<Access>) -> Spec {
        Spec { needs_on_all: Some(needs_on_all), ..self }
    }

    /// Sets the tables that the command accesses. The default is the selected table if the command
    /// has the flag [`READ`] or [`WRITE`], and no table otherwise.
    pub const fn scope(self, scope: fn(Args<'_>) -> Scope) -> Spec {
        Spec { scope: Some(scope), ..self }
    }

    /// Lets the arguments decide on which node the command runs. For example, `SET k v NX` needs
    /// the leader, but `SET k v` does not. `route` also gets invalid options, and must not panic on
    /// them.
    pub(crate) const fn routed_by(self, route: fn(Args<'_>) -> Route) -> Spec {
        Spec { route: Some(route), ..self }
    }

    /// Declares that the command only removes data ([`REMOVES`]). Implies [`Spec::takes_elements`].
    pub(crate) const fn removes(self) -> Spec {
        Spec { flags: self.flags | REMOVES, ..self.takes_elements() }
    }

    /// Declares that the command may take elements of a list or sorted set that blocked clients are
    /// waiting for. The command then lets those clients go first.
    pub(crate) const fn takes_elements(self) -> Spec {
        self.takes_from(|_| &[])
    }

    /// Like [`Spec::takes_elements`], but the command lets only the blocked clients of one [wait
    /// queue](Wait::queue) go first. `wait_queue` returns that queue's name, such as the consumer
    /// group of an `XREADGROUP`. An empty name stands for all queues of the key.
    pub(crate) const fn takes_from(self, wait_queue: fn(Args<'_>) -> &[u8]) -> Spec {
        Spec { wait_queue: Some(wait_queue), ..self }
    }

    /// Like [`Spec::removes`], for a removal that `split_removal` can divide into several
    /// transactions. See [`ChunkedRemoval`](crate::ChunkedRemoval).
    pub(crate) const fn removes_in_chunks(self, split_removal: SplitRemovalFn) -> Spec {
        Spec { split_removal: Some(split_removal), ..self.removes() }
    }

    /// Lets scripts call a command of the server. A script has no connection, so `answer` writes
    /// the reply in place of the server's own function.
    pub const fn in_script(self, answer: fn(Args<'_>, &mut ReplyBuffer) -> CommandResult) -> Spec {
        Spec { in_script: Some(answer), ..self }
    }

    /// Lists the command in these ACL categories instead of the category of its group. The
    /// categories that follow from the flags still apply.
    pub const fn listed_in(self, categories: &'static [Category]) -> Spec {
        Spec { categories: Some(categories), ..self }
    }
}

impl Spec {
    /// Returns the name without the parent command: `list` for `client|list`.
    pub fn short_name(&self) -> &'static str {
        self.name.rsplit_once('|').map_or(self.name, |(_, short)| short)
    }

    /// Returns true if the command accepts this number of arguments, including its name.
    #[inline]
    pub fn accepts_arity(&self, arg_count: usize) -> bool {
        let arg_count = arg_count as i64;
        if self.arity < 0 { arg_count >= -self.arity } else { arg_count == self.arity }
    }

    /// True if any of `flags` is set.
    #[inline]
    pub fn has(&self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    /// Returns true if the command usually takes less time than two readings of the clock. The
    /// server does not time every call of such a command.
    #[inline]
    pub fn is_short(&self) -> bool {
        self.has(FAST) || self.group == Group::String && self.keys == ONE
    }

    /// Returns true if `CLIENT PAUSE WRITE` delays the command, and read-only scripts must not call
    /// it.
    #[inline]
    pub fn counts_as_write(&self) -> bool {
        self.has(WRITE | MAY_REPLICATE)
    }

    /// Returns true if the command can run as several transactions when there is not enough memory
    /// for one. It is never divided inside `EXEC`, in a script or in a strict table.
    pub fn is_chunkable(&self) -> bool {
        self.split_removal.is_some() || self.has(FLUSHES)
    }

    /// True if scripts may call the command.
    pub fn is_for_scripts(&self) -> bool {
        !matches!(self.run, Run::Script(_) | Run::Help | Run::Server(_)) || self.in_script.is_some()
    }

    /// Returns where the command has to run. The caller must have checked the arity.
    #[inline]
    pub fn route(&self, args: Args<'_>) -> Route {
        match (self.route, self.store) {
            (Some(route), _) => route(args),
            (_, Some(store)) if store.positions(args).next().is_none() => Route::Read,
            _ if self.has(LEADER) => Route::Leader,
            _ if self.has(WRITE) => Route::Write,
            _ => Route::Read,
        }
    }

    /// Returns what the command waits for, or `None` if it never blocks with these arguments.
    ///
    /// # Errors
    ///
    /// If the timeout, the number of keys or another option is not valid.
    #[inline]
    pub fn wait<'a>(&self, args: Args<'a>) -> Result<Option<Wait<'a>>, Failure> {
        let Run::Blocking(blocking) = &self.run else { return Ok(None) };
        (blocking.parse_wait)(args)
    }

    /// Returns the name of the [queue of blocked clients](Wait::queue) whose elements the command
    /// might take, and that must therefore go first. An empty name stands for all queues of a key.
    /// `None` if the command takes no elements.
    pub(crate) fn wait_queue<'a>(&self, args: Args<'a>) -> Option<&'a [u8]> {
        self.wait_queue.map(|wait_queue| wait_queue(args))
    }

    /// Returns true if some arguments of the command are keys.
    #[inline]
    pub fn has_keys(&self) -> bool {
        self.fixed_keys() != NONE || self.numkeys_index.is_some() || self.find_keys.is_some()
    }

    /// Returns Redis's flag `movablekeys`: true if the field `keys` alone does not find all keys.
    pub fn has_movable_keys(&self) -> bool {
        self.numkeys_index.is_some()
            || self.find_keys.is_some()
            || self.store.is_some()
            || self.needs_on_all.is_some() && self.keys != NONE
    }

    #[inline]
    fn fixed_keys(&self) -> Keys {
        // As in Redis, `COMMAND` lists shard channels as keys. For all other purposes they are not
        // keys.
        if self.group == Group::Pubsub { NONE } else { self.keys }
    }

    /// Returns the positions of all keys among the arguments.
    pub fn key_positions<'a>(&self, args: Args<'a>) -> impl Iterator<Item = usize> + use<'a> {
        // A client may send a `numkeys` that exceeds the number of arguments.
        let counted = self.numkeys_index.and_then(|at| {
            let count = usize::try_from(parse_i64(args.get(at)?)?).ok()?;
            Some(at + 1..args.len().min((at + 1).saturating_add(count)))
        });
        let stored = self.store.into_iter().flat_map(move |store| store.positions(args));
        let found = counted.or_else(|| self.find_keys.map(|find| find(args)));
        let step = found.as_ref().map_or(1, |_| (self.key_step)(args));
        let found = found.unwrap_or_default().step_by(step);
        self.fixed_keys().positions(args.len()).chain(found).chain(stored)
    }

    /// Returns all keys among the arguments.
    pub fn keys_of<'a>(&self, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.key_positions(args).map(move |at| args.at(at))
    }

    /// Returns the positions of the channels among `arg_count` arguments, and true if the channels
    /// are patterns.
    pub(crate) fn channel_positions(&self, arg_count: usize) -> (Range<usize>, bool) {
        match self.channels {
            None => (0..0, false),
            Some(Channels::First) => (1..arg_count.min(2), false),
            Some(Channels::All) => (1..arg_count, false),
            Some(Channels::Patterns) => (1..arg_count, true),
        }
    }

    /// Returns the permissions that a user needs on the first key, and on the other keys.
    pub fn access(&self, args: Args<'_>) -> [Access; 2] {
        match self.needs {
            KeyAccess::Always(access) => access,
            KeyAccess::ByArguments(needs) => [needs(args); 2],
        }
    }

    /// Returns the permission that a user needs on all keys, if the command accesses keys that it
    /// does not name.
    pub(crate) fn access_to_all(&self, args: Args<'_>) -> Option<Access> {
        self.needs_on_all?(args)
    }

    /// Returns the tables that the command accesses.
    pub(crate) fn tables(&self, args: Args<'_>) -> Scope {
        match self.scope {
            Some(scope) => scope(args),
            None if self.has(READ | WRITE) => Scope::Selected,
            None => Scope::None,
        }
    }

    /// True if the command belongs to a category.
    pub fn is_in(&self, category: Category) -> bool {
        // For `EVAL` and `EXEC`, the flags READ and WRITE only say what the inner commands might
        // do. Those are checked one by one, so the outer command is not in `@read` or `@write`.
        let is_container_of_commands = matches!(self.group, Group::Scripting | Group::Transactions);
        let is_listed = match self.categories {
            Some(given) => given.contains(&category),
            None => self.group.category() == Some(category),
        };
        match category {
            Category::Fast => self.has(FAST),
            Category::Slow => !self.has(FAST),
            // A command that only has subcommands does nothing by itself.
            _ if self.subcommands > 0 && !self.accepts_arity(1) => false,
            Category::Read if self.has(READ) && !is_container_of_commands => true,
            Category::Write if self.has(WRITE) && !is_container_of_commands => true,
            Category::Admin | Category::Dangerous if self.has(ADMIN) => true,
            Category::Operate => self.has(ADMIN) && is_listed,
            Category::Blocking => matches!(self.run, Run::Blocking(_)),
            _ => is_listed,
        }
    }

    /// The categories that the command belongs to.
    pub fn categories(&self) -> impl Iterator<Item = Category> {
        Category::ALL.iter().map(|(category, _)| *category).filter(|it| self.is_in(*it))
    }
}

// ---- Keys, channels, tables and permissions -----------------------------------------------------

/// The fixed positions of a command's keys: first, last and step, as `COMMAND` reports them.
///
/// A negative last position counts from the end. For example, `Keys(1, -1, 2)` selects `a` and `b`
/// in `MSET a 1 b 2`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Keys(pub i64, pub i64, pub i64);

/// No key has a fixed position.
pub const NONE: Keys = Keys(0, 0, 0);
/// The first argument is the key.
pub const ONE: Keys = Keys(1, 1, 1);
/// The first two arguments are keys.
pub const BOTH: Keys = Keys(1, 2, 1);
/// All arguments are keys.
pub const ALL: Keys = Keys(1, -1, 1);
/// The arguments are pairs of a key and a value.
pub const PAIRS: Keys = Keys(1, -1, 2);
/// All arguments but the last are keys.
pub(crate) const BUT_LAST: Keys = Keys(1, -2, 1);

impl Keys {
    /// Returns the positions of the keys among `arg_count` arguments.
    fn positions(self, arg_count: usize) -> impl Iterator<Item = usize> {
        let Keys(first, last, step) = self;
        let last = if last < 0 { arg_count as i64 + last } else { last };
        let end = if first == 0 { 0 } else { (last + 1).clamp(0, arg_count as i64) };
        (first as usize..end as usize).step_by(step.max(1) as usize)
    }
}

/// The options that name a destination key, such as `STORE` in `SORT k STORE d`.
#[derive(Clone, Copy)]
pub(crate) struct StoreOptions {
    /// The first position at which an option may stand.
    pub(crate) from: usize,
    pub(crate) options: &'static [&'static str],
}

impl StoreOptions {
    /// Returns the position of each argument that follows one of the options.
    pub(crate) fn positions(self, args: Args<'_>) -> impl Iterator<Item = usize> {
        (self.from + 1..args.len()).filter(move |at| {
            self.options.iter().any(|it| args.at(at - 1).eq_ignore_ascii_case(it.as_bytes()))
        })
    }
}

/// The arguments that are channels.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Channels {
    /// The first argument.
    First,
    /// All arguments.
    All,
    /// All arguments are patterns of channels.
    Patterns,
}

/// The tables that a command accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// No table.
    None,
    /// The table that the client has selected.
    Selected,
    /// The table whose name is the argument at this position, or all tables if that argument is
    /// missing.
    Named(usize),
    /// The table with this database number.
    Database(u8),
    /// Any table.
    All,
}

/// Permissions on a key: those that a user has, or those that a command needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// True if the content may be read.
    pub reads: bool,
    /// True if the key may be changed.
    pub writes: bool,
}

impl Access {
    /// Read access only.
    pub const READ: Access = Access { reads: true, writes: false };
    /// Write access only.
    pub const WRITE: Access = Access { reads: false, writes: true };
    /// Read and write access.
    pub const BOTH: Access = Access { reads: true, writes: true };
    /// Neither read nor write access: enough to learn a key's existence, type and size.
    pub const NEITHER: Access = Access { reads: false, writes: false };

    /// Returns true if these permissions cover all that are `needed`.
    pub(crate) fn includes(self, needed: Access) -> bool {
        (self.reads || !needed.reads) && (self.writes || !needed.writes)
    }
}

// ---- Execution and routing ----------------------------------------------------------------------

/// Result of a command's function. After `Ok`, the function has written exactly one reply. After
/// `Err`, the function's writes and any partial reply are discarded.
pub type CommandResult = Result<(), Failure>;

/// The user that has sent a command. A client lease belongs to the user that created it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientUser {
    /// A hash of the user's name, which is the same on every node.
    pub number: u64,
    /// True if the user has all permissions.
    pub is_unrestricted: bool,
}

/// How a command is executed.
#[derive(Clone, Copy)]
pub enum Run {
    /// A function on the data of one table. Most commands are of this kind.
    Data(fn(&mut Transaction<'_>, Args<'_>, &mut ReplyBuffer) -> CommandResult),
    /// Like `Data`, for a function that also needs to know the client's user.
    DataWithUser(fn(&mut Transaction<'_>, ClientUser, Args<'_>, &mut ReplyBuffer) -> CommandResult),
    /// A command that may block, such as `BLPOP` or `XREAD`.
    Blocking(BlockingCommand),
    /// A command that runs a Lua script or function, such as `EVAL`.
    Script(ScriptKind),
    /// `HELP`, which lists the subcommands.
    Help,
    /// `PING`. For a connection, the server replies itself, because the reply depends on the
    /// connection's subscriptions.
    Ping,
    /// `SELECT`. The server executes it for a connection, and the executor for a script.
    Select,
    /// `PUBLISH` or `SPUBLISH`. If a script publishes, the message is sent after the script's
    /// commit.
    Publish {
        /// True for a shard channel.
        is_shard: bool,
    },
    /// A command that the server implements. The number is its index among the entries that the
    /// server has passed to [`CommandTable::new`](crate::CommandTable::new).
    Server(usize),
}

/// The first argument of a command that runs a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptKind {
    /// The text of the script.
    Text,
    /// The SHA1 of a script that the server keeps.
    Sha1,
    /// The name of a function in a library that the server keeps.
    Function,
}

/// The functions of a blocking command. None of them blocks: the server waits, and runs the command
/// again.
#[derive(Clone, Copy)]
pub struct BlockingCommand {
    /// Makes one attempt. Either writes the reply, or returns [`Executed::WouldBlock`].
    pub(crate) run:
        fn(&mut Transaction<'_>, Args<'_>, &mut ReplyBuffer) -> Result<Executed, Failure>,
    pub(crate) parse_wait: ParseWait,
    pub(crate) empty_reply: EmptyReplyFn,
}

/// Result of a command that has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executed {
    /// The reply is written.
    Replied,
    /// A blocking command found no element. It has written no reply, and may be repeated.
    WouldBlock,
}

/// Parses what a blocking command waits for. Returns `None` if it does not block with these
/// arguments, as `XREAD` without `BLOCK`.
pub(crate) type ParseWait = fn(Args<'_>) -> Result<Option<Wait<'_>>, Failure>;

/// Writes the reply of a blocking command that finds nothing inside `EXEC` or a script, where no
/// command blocks.
pub(crate) type EmptyReplyFn = fn(&mut ReplyBuffer);

/// A removal that does not fit into memory is divided into several transactions, called chunks.
/// Each chunk removes this many elements.
pub(crate) const REMOVAL_CHUNK_LEN: usize = 2_048;

/// Splits a removal into its first chunk and the rest, given the current state of its key.
pub(crate) type SplitRemovalFn =
    fn(&mut Transaction<'_>, Args<'_>) -> Result<RemovalSplit, Failure>;

/// Two commands that together equal one large removal: the first removes one chunk, and the second
/// the rest. `None` if the removal is small enough for one transaction.
pub(crate) type RemovalSplit = Option<[Command; 2]>;

/// What a blocking command waits for. After the timeout, the server replies with a null array.
pub struct Wait<'a> {
    /// Positions of the keys at which an element may arrive.
    pub keys: Range<usize>,
    /// Time limit. `None` means waiting for ever.
    pub timeout: Option<Duration>,
    /// Name of the wait queue at each key. Clients in one queue compete for the same elements, and
    /// are served in order of arrival.
    ///
    /// The name is empty for a pop, and is the consumer group for `XREADGROUP`. It is `None` for
    /// `XREAD`, which takes nothing away from other clients.
    pub queue: Option<&'a [u8]>,
    /// `Some` for `XREADGROUP … CLAIM`, which can also succeed because time has passed.
    pub claim: Option<ClaimWait>,
    /// Returns true if this node's copy of the table suggests that another attempt can succeed, for
    /// example because the list now has an element. Checking this first saves useless requests to
    /// the leader. The function's last parameter is the field `keys`.
    pub may_succeed: fn(&mut Transaction<'_>, Args<'_>, Range<usize>) -> bool,
    /// Rewrites the command for all further attempts, if an argument refers to the current state.
    /// For example, the `$` of `XREAD` becomes the stream's current last id.
    pub pin: Option<fn(&mut Transaction<'_>, Args<'_>) -> Command>,
}

/// What a blocked `XREADGROUP … CLAIM` also waits for: a pending entry that has been idle for long
/// enough to be claimed.
#[derive(Clone, Copy)]
pub struct ClaimWait {
    /// Milliseconds after its last delivery from which an entry may be claimed.
    pub min_idle: u64,
    /// Returns the earliest time at which the command can claim one of the group's pending entries,
    /// according to this node's copy of the table. The time is by the cluster's clock, in
    /// milliseconds since the Unix epoch. `None` if no entry is pending. The function visits all
    /// pending entries of the group.
    pub next_idle: fn(&mut Transaction<'_>, Args<'_>) -> Option<u64>,
}

/// Where a command has to run, given its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The command only reads, so it runs on the client's node.
    Read,
    /// The command writes. It runs on the client's node in an `eventual` table, and on the leader
    /// in any other table.
    Write,
    /// The command is an atomic operation, such as `SET … NX`, so the leader runs it in every
    /// table.
    Leader,
    /// The command copies or moves a key to another database. A transaction covers only one table,
    /// so the server does this in several steps.
    Transfer(Transfer),
}

/// A copy or move of the key in the first argument to another database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Position of the destination key.
    pub to: usize,
    /// Number of the destination's database.
    pub database: u8,
    /// True if an existing destination key is overwritten.
    pub replaces: bool,
    /// True if the source key is deleted afterwards.
    pub moves: bool,
}

// ---- Categories and groups ----------------------------------------------------------------------

/// An ACL category, such as `@read`. The names are Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are Redis's names")]
pub enum Category {
    Keyspace,
    Read,
    Write,
    Set,
    SortedSet,
    List,
    Hash,
    String,
    Bitmap,
    HyperLogLog,
    Geo,
    Stream,
    Pubsub,
    Admin,
    Fast,
    Slow,
    Blocking,
    Dangerous,
    Connection,
    Transaction,
    Scripting,
    /// Tombolo's own commands for operators. Redis has no such category.
    Operate,
}

impl Category {
    /// All categories with their names, in Redis's order, followed by Tombolo's own `operate`.
    pub const ALL: [(Category, &'static str); 22] = [
        (Category::Keyspace, "keyspace"),
        (Category::Read, "read"),
        (Category::Write, "write"),
        (Category::Set, "set"),
        (Category::SortedSet, "sortedset"),
        (Category::List, "list"),
        (Category::Hash, "hash"),
        (Category::String, "string"),
        (Category::Bitmap, "bitmap"),
        (Category::HyperLogLog, "hyperloglog"),
        (Category::Geo, "geo"),
        (Category::Stream, "stream"),
        (Category::Pubsub, "pubsub"),
        (Category::Admin, "admin"),
        (Category::Fast, "fast"),
        (Category::Slow, "slow"),
        (Category::Blocking, "blocking"),
        (Category::Dangerous, "dangerous"),
        (Category::Connection, "connection"),
        (Category::Transaction, "transaction"),
        (Category::Scripting, "scripting"),
        (Category::Operate, "operate"),
    ];

    /// Finds a category by its name in any case.
    pub fn find(name: &[u8]) -> Option<Category> {
        let has_name = |(_, known): &&(Category, &str)| known.as_bytes().eq_ignore_ascii_case(name);
        Category::ALL.iter().find(has_name).map(|(category, _)| *category)
    }

    /// The name as ACL rules have it, without the `@`.
    pub fn name(self) -> &'static str {
        Category::ALL[self as usize].1
    }
}

/// Group of commands in Redis's manual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are Redis's names")]
pub enum Group {
    String,
    Hash,
    Set,
    SortedSet,
    List,
    Bitmap,
    HyperLogLog,
    Geo,
    Stream,
    Generic,
    Pubsub,
    Connection,
    Transactions,
    Scripting,
    Server,
    Cluster,
}

impl Group {
    /// The name in COMMAND DOCS.
    pub fn name(self) -> &'static str {
        match self {
            Group::String => "string",
            Group::Hash => "hash",
            Group::Set => "set",
            Group::SortedSet => "sorted-set",
            Group::List => "list",
            Group::Bitmap => "bitmap",
            Group::HyperLogLog => "hyperloglog",
            Group::Geo => "geo",
            Group::Stream => "stream",
            Group::Generic => "generic",
            Group::Pubsub => "pubsub",
            Group::Connection => "connection",
            Group::Transactions => "transactions",
            Group::Scripting => "scripting",
            Group::Server => "server",
            Group::Cluster => "cluster",
        }
    }

    /// The ACL category of the group's commands, unless an entry overrides it with
    /// [`Spec::listed_in`].
    fn category(self) -> Option<Category> {
        Some(match self {
            Group::String => Category::String,
            Group::Hash => Category::Hash,
            Group::Set => Category::Set,
            Group::SortedSet => Category::SortedSet,
            Group::List => Category::List,
            Group::Bitmap => Category::Bitmap,
            Group::HyperLogLog => Category::HyperLogLog,
            Group::Geo => Category::Geo,
            Group::Stream => Category::Stream,
            Group::Generic => Category::Keyspace,
            Group::Pubsub => Category::Pubsub,
            Group::Connection => Category::Connection,
            Group::Transactions => Category::Transaction,
            Group::Scripting => Category::Scripting,
            Group::Server | Group::Cluster => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Category;

    #[test]
    fn names_and_numbers_agree() {
        for (index, (category, name)) in Category::ALL.iter().enumerate() {
            assert_eq!(*category as usize, index);
            assert_eq!(category.name(), *name);
            assert_eq!(Category::find(name.to_ascii_uppercase().as_bytes()), Some(*category));
        }
        assert_eq!(Category::find(b"all"), None);
    }
}
