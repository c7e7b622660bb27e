//! Redis's access control lists (ACL): users, their passwords and their permissions.
//!
//! A [`User`] is built from rules in Redis's notation. For example, `on >secret ~app:* +@read` is a
//! user with a password who may run reading commands on the keys `app:*`. Tombolo adds the rule
//! `db=…`, which limits a user to some tables.
//!
//! The permissions are grouped into [`Selector`]s. [`User::check`] allows a [`Request`] if one
//! selector allows all of it. The command's [`Spec`] says which keys, channels
//! and tables the request uses, and which permissions it needs on them.
//!
//! This module only parses and evaluates rules. The server stores the users in an internal table,
//! which replicates them. The notation is described at
//! <https://redis.io/docs/latest/operate/oss_and_stack/management/security/acl/>.
//!
//! # Users
//!
//! A user has credentials, and one or more selectors with permissions. Rules change a user one
//! after the other, as in `ACL SETUSER`. A rule about credentials, such as `on` or `>secret`,
//! changes the user itself. A rule in parentheses adds a selector, and any other rule changes the
//! *root* selector. Passwords are kept only as SHA-256 hashes.
//!
//! A user leaves this module only as text: [`User::describe`] for storing it, and
//! [`User::permissions_in`] for the leader that executes the user's scripts. [`User::parse`] reads
//! both.
//!
//! # Selectors
//!
//! A selector is a set of permissions on commands, keys, channels and tables that apply together.
//! For example, the user `~a* +get (~b* +set)` has two selectors. It may `GET a1` and `SET b1 x`,
//! but not `SET a1 x`, because no single selector allows both that command and that key.
//!
//! A selector is changed by one rule at a time, and [`Selector::describe`] turns it back into
//! rules. Users are stored and sent to other nodes in that form.
//!
//! Invariant: parsing the output of `describe` gives an equal selector. That is why a pattern must
//! not contain a space, or end with a parenthesis.

use std::fmt::Write;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use tombolo_core::glob;

use crate::command_table::CommandTable;
use crate::protocol::Args;
use crate::spec::{Access, Category, NO_AUTH, Scope, Spec};

// Users.

/// SHA-256 of a password.
pub type Hash = [u8; 32];

/// Returns the hash under which a password is kept.
pub fn hash(password: &[u8]) -> Hash {
    Sha256::digest(password).into()
}

/// Prefix of the user's id, which comes first in the stored text of a user.
pub const ID: &str = "id=";

/// A user, with credentials and permissions. The default is a new user, who can do nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// Distinguishes this user from a deleted one of the same name. 0 for the default user, and for
    /// the users of an ACL file.
    pub id: u64,
    /// True if clients can authenticate as this user.
    is_on: bool,
    /// True if any password is accepted (`nopass`).
    is_nopass: bool,
    /// The flag `skip-sanitize-payload`, which has no effect: RESTORE always checks its payload.
    skips_sanitizing: bool,
    passwords: Vec<Hash>,
    /// The selector that rules outside of parentheses change.
    root: Selector,
    others: Vec<Selector>,
}

/// Error of the rules for a user. The text is Redis's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of a variant says what it means")]
pub enum RulesError {
    #[error("Error in ACL SETUSER modifier '{rule}': {error}")]
    Rule { rule: String, error: RuleError },
    #[error("Unmatched parenthesis in acl selector starting at '{0}'.")]
    Parenthesis(String),
}

impl RulesError {
    /// Returns the error text without the offending rule, because the rule may contain a password.
    /// The rule is shown only if the error is an unknown command or category.
    pub fn without_secret(&self) -> String {
        match self {
            RulesError::Rule { rule, error: error @ RuleError::Unknown } => {
                format!("Error in applying operation '{rule}': {error}")
            }
            RulesError::Rule { error, .. } => error.to_string(),
            RulesError::Parenthesis(_) => "Unmatched parenthesis in selector definition".to_owned(),
        }
    }
}

/// Formats a rule for an error message and redacts any password, because clients log their errors.
fn redacted(rule: &[u8]) -> String {
    let begins_word = |at: usize| at == 0 || matches!(rule[at - 1], b' ' | b'(');
    match (0..rule.len()).find(|at| matches!(rule[*at], b'>' | b'<') && begins_word(*at)) {
        Some(at) => format!("{}(redacted)", String::from_utf8_lossy(&rule[..=at])),
        None => String::from_utf8_lossy(rule).into_owned(),
    }
}

impl User {
    /// The user that may do everything without a password.
    pub fn unrestricted() -> User {
        User { is_on: true, is_nopass: true, root: Selector::unrestricted(), ..User::default() }
    }

    /// Applies rules in order. After an error, the rules before the failing one remain applied.
    pub fn apply_all(&mut self, rules: &[&[u8]], table: &CommandTable) -> Result<(), RulesError> {
        for rule in join_selectors(rules)? {
            self.apply(&rule, table)
                .map_err(|error| RulesError::Rule { rule: redacted(&rule), error })?;
        }
        Ok(())
    }

    /// Reads the text that [`User::describe`] writes. Leaves out rules that this version does not
    /// know, so that nodes of different versions can share users.
    pub fn parse(text: &[u8], table: &CommandTable) -> User {
        let mut user = User::default();
        let rules: Vec<&[u8]> = text.split(|byte| *byte == b' ').collect();
        for rule in join_selectors(&rules).unwrap_or_default() {
            let _ = user.apply(&rule, table);
        }
        let id = rules.first().and_then(|first| first.strip_prefix(ID.as_bytes()));
        user.id = id.and_then(|id| str::from_utf8(id).ok()?.parse().ok()).unwrap_or(0);
        user
    }

    /// Returns a user with the id of `self`, the flags and passwords of `credentials`, and the
    /// selectors of `permissions`.
    pub fn with_credentials_and_permissions(&self, credentials: &User, permissions: &User) -> User {
        let User { root, others, .. } = permissions.clone();
        User { id: self.id, root, others, ..credentials.clone() }
    }

    fn apply(&mut self, rule: &[u8], table: &CommandTable) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"" => {}
            b"on" => self.is_on = true,
            b"off" => self.is_on = false,
            b"skip-sanitize-payload" => self.skips_sanitizing = true,
            b"sanitize-payload" => self.skips_sanitizing = false,
            b"nopass" => {
                self.is_nopass = true;
                self.passwords.clear();
            }
            b"resetpass" => {
                self.is_nopass = false;
                self.passwords.clear();
            }
            b"clearselectors" => self.others.clear(),
            b"reset" => *self = User::default(),
            // All other rules begin with a character that identifies their kind.
            _ => return self.apply_more(rule, table),
        }
        Ok(())
    }

    fn apply_more(&mut self, rule: &[u8], table: &CommandTable) -> Result<(), RuleError> {
        match rule {
            [b'>', password @ ..] => self.add_password(hash(password)),
            [b'#', digits @ ..] => self.add_password(parse_hash(digits)?),
            [b'<', password @ ..] => return self.remove_password(hash(password)),
            [b'!', digits @ ..] => return self.remove_password(parse_hash(digits)?),
            // A selector in parentheses grants permissions in addition to those of the root
            // selector.
            [b'(', rules @ .., b')'] => {
                let mut selector = Selector::default();
                let rules = rules.split(u8::is_ascii_whitespace).filter(|rule| !rule.is_empty());
                rules.into_iter().try_for_each(|rule| selector.apply(rule, table))?;
                self.others.push(selector);
            }
            rule => return self.root.apply(rule, table),
        }
        Ok(())
    }

    fn add_password(&mut self, hash: Hash) {
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
        // Adding a password clears `nopass`, as in Redis.
        self.is_nopass = false;
    }

    fn remove_password(&mut self, hash: Hash) -> Result<(), RuleError> {
        let known = self.passwords.iter().position(|known| *known == hash);
        self.passwords.remove(known.ok_or(RuleError::NoSuchPassword)?);
        Ok(())
    }

    /// Returns the user with an additional password. The user then always needs a password.
    pub fn with_password(mut self, hash: Hash) -> User {
        self.add_password(hash);
        self
    }

    /// True if clients can act as this user without a password.
    pub fn needs_no_password(&self) -> bool {
        self.is_on && self.is_nopass
    }

    /// True if clients can authenticate as this user.
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// True if the user can authenticate with this password.
    pub fn accepts(&self, password: &[u8]) -> bool {
        self.accepts_hash(&hash(password))
    }

    /// True if the user can authenticate with the password that has this hash.
    pub fn accepts_hash(&self, given: &Hash) -> bool {
        // Compare all hashes in constant time, so that the duration does not reveal which one
        // matched.
        let compared = self.passwords.iter().map(|known| bool::from(known.ct_eq(given)));
        let is_right = compared.fold(false, |any, same| any | same);
        self.is_on && (self.is_nopass || is_right)
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.others)
    }

    /// True if the user may do everything.
    pub fn is_unrestricted(&self) -> bool {
        self.selectors().any(Selector::is_unrestricted)
    }

    /// True if the user may execute the command, without regard to its arguments.
    pub fn may_run(&self, spec: &Spec) -> bool {
        self.selectors().any(|selector| selector.allows_command(spec))
    }

    /// Checks that at least one selector allows the entire request. Otherwise returns the reason
    /// for the denial.
    pub fn check(&self, request: &Request<'_>) -> Result<(), Denied> {
        let mut closest = Denied::Command;
        for selector in self.selectors() {
            match selector.check(request) {
                Ok(()) => return Ok(()),
                // Report the reason of the selector that got furthest in its checks, as Redis does.
                // For example, a denied key is reported rather than a denied command.
                Err(denied) => closest = closest.max(denied),
            }
        }
        Err(closest)
    }

    /// True if the user may read and write every key of a table.
    pub fn has_all_keys(&self, table: &str, database: &dyn Fn(u8) -> String) -> bool {
        let both = crate::spec::Access::BOTH;
        self.selectors().any(|it| it.allows_table(table, database) && it.allows_all_keys(both))
    }

    /// True if the user may subscribe to a channel, or to a pattern if `is_pattern` is set.
    pub fn may_subscribe(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.selectors().any(|selector| selector.allows_channel(channel, is_pattern))
    }

    /// Returns the user's permissions in one table as rules, for the node that executes a
    /// transaction or script. The result has no passwords, and is empty for an unrestricted user.
    pub fn permissions_in(&self, table: &str, database: &dyn Fn(u8) -> String) -> Vec<u8> {
        if self.is_unrestricted() {
            return Vec::new();
        }
        let valid = self.selectors().filter(|selector| selector.allows_table(table, database));
        let texts =
            valid.map(|it| [&b"("[..], &it.in_any_database().describe()[..], b")"].concat());
        // Begin with `off`, a rule that grants nothing. If no selector applies to the table, the
        // text would otherwise be empty, which means "unrestricted".
        std::iter::once(b"off".to_vec()).chain(texts).collect::<Vec<_>>().join(&b' ')
    }

    /// The flags as Redis names them.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> {
        let flags = [
            Some(if self.is_on { "on" } else { "off" }),
            self.is_nopass.then_some("nopass"),
            Some(if self.skips_sanitizing { "skip-sanitize-payload" } else { "sanitize-payload" }),
        ];
        flags.into_iter().flatten()
    }

    /// The hashes of the passwords, in hexadecimal digits.
    pub fn passwords(&self) -> impl ExactSizeIterator<Item = String> {
        self.passwords.iter().map(|hash| hexadecimal(hash))
    }

    /// The selector that rules outside of parentheses change.
    pub fn root(&self) -> &Selector {
        &self.root
    }

    /// The additional selectors, which the user's rules have in parentheses, such as `(~b* +set)`.
    pub fn others(&self) -> &[Selector] {
        &self.others
    }

    /// Summarises the user's permissions in one line.
    pub fn summary(&self) -> String {
        if !self.is_on {
            return "off".to_owned();
        }
        if self.is_unrestricted() {
            return "everything".to_owned();
        }
        let texts: Vec<_> = self.selectors().map(Selector::describe).collect();
        String::from_utf8_lossy(&texts.join(&b" or "[..])).into_owned()
    }

    /// All rules as text, in the format of the ACL file.
    pub fn describe(&self) -> Vec<u8> {
        [self.describe_credentials(), self.describe_permissions()].join(&b' ')
    }

    /// Returns the flags and the hashes of the passwords as rules.
    pub fn describe_credentials(&self) -> Vec<u8> {
        let passwords = self.passwords().map(|hash| format!("#{hash}"));
        self.flags().map(str::to_owned).chain(passwords).collect::<Vec<_>>().join(" ").into_bytes()
    }

    /// Returns the selectors as rules.
    pub fn describe_permissions(&self) -> Vec<u8> {
        let others = self.others.iter().map(|it| [&b"("[..], &it.describe()[..], b")"].concat());
        std::iter::once(self.root.describe()).chain(others).collect::<Vec<_>>().join(&b' ')
    }

    /// Returns true if any selector allows access to the table.
    pub fn may_use(&self, table: &str, database: &dyn Fn(u8) -> String) -> bool {
        self.selectors().any(|selector| selector.allows_table(table, database))
    }
}

/// Joins the arguments that form one selector. For example, `(~a` and `+get)` become the rule
/// `(~a +get)`.
fn join_selectors(args: &[&[u8]]) -> Result<Vec<Vec<u8>>, RulesError> {
    let mut rules = Vec::new();
    let mut open: Option<Vec<u8>> = None;
    for arg in args {
        let rule = match open.take() {
            Some(begun) => [&begun[..], arg].join(&b' '),
            None => arg.to_vec(),
        };
        if rule.starts_with(b"(") && !rule.ends_with(b")") {
            open = Some(rule);
        } else {
            rules.push(rule);
        }
    }
    match open {
        None => Ok(rules),
        Some(begun) => {
            let first = begun.split(|byte| *byte == b' ').next().unwrap_or_default();
            Err(RulesError::Parenthesis(redacted(first)))
        }
    }
}

fn parse_hash(digits: &[u8]) -> Result<Hash, RuleError> {
    // Redis accepts no upper-case letters here.
    let is_lower = digits.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    if digits.len() != 64 || !is_lower {
        return Err(RuleError::Hash);
    }
    let mut hash = [0; 32];
    for (byte, pair) in hash.iter_mut().zip(digits.chunks(2)) {
        let pair = std::str::from_utf8(pair).unwrap_or_default();
        *byte = u8::from_str_radix(pair, 16).map_err(|_| RuleError::Hash)?;
    }
    Ok(hash)
}

fn hexadecimal(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

// Selectors.

/// Name prefix of Tombolo's internal tables. Only unrestricted users may access them, because a
/// user who could write them could change the permissions and scripts of other users.
pub const INTERNAL_TABLE_PREFIX: &str = "tombolo:";

/// Allowed names: either all, or only those that match a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Allowed<T> {
    All,
    Only(Vec<T>),
}

impl<T: PartialEq> Allowed<T> {
    const NOTHING: Allowed<T> = Allowed::Only(Vec::new());

    fn all(&self) -> bool {
        *self == Allowed::All
    }

    fn patterns(&self) -> &[T] {
        match self {
            Allowed::All => &[],
            Allowed::Only(patterns) => patterns,
        }
    }

    /// Adds a pattern, unless it is already present.
    fn add(&mut self, pattern: T) {
        match self {
            // Only `db=` rules reach this arm. A selector starts with all databases, and the first
            // such rule limits it to the named database.
            Allowed::All => *self = Allowed::Only(vec![pattern]),
            Allowed::Only(patterns) if patterns.contains(&pattern) => {}
            Allowed::Only(patterns) => patterns.push(pattern),
        }
    }
}

/// A glob pattern for keys, with the access that it grants. For example, `%R~app:*` grants reading.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    access: Access,
    pattern: Vec<u8>,
}

/// A set of permissions that apply together. One selector of a user must allow the entire request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selector {
    commands: CommandRules,
    keys: Allowed<KeyPattern>,
    channels: Allowed<Vec<u8>>,
    /// The allowed tables, each given by its database number or by a pattern for its name.
    databases: Allowed<Vec<u8>>,
}

impl Default for Selector {
    /// A selector that allows no command, key or channel. As in Redis, it is not limited to
    /// particular databases.
    fn default() -> Selector {
        Selector {
            commands: CommandRules::default(),
            keys: Allowed::NOTHING,
            channels: Allowed::NOTHING,
            databases: Allowed::All,
        }
    }
}

impl Selector {
    /// Returns a selector that allows everything.
    fn unrestricted() -> Selector {
        let mut commands = CommandRules::default();
        commands.allow_all(true);
        Selector { commands, keys: Allowed::All, channels: Allowed::All, databases: Allowed::All }
    }

    /// True if everything is allowed.
    pub fn is_unrestricted(&self) -> bool {
        self.commands.are_all_allowed()
            && self.keys.all()
            && self.channels.all()
            && self.databases.all()
    }

    /// Applies one rule.
    fn apply(&mut self, rule: &[u8], table: &CommandTable) -> Result<(), RuleError> {
        match rule.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => self.keys = Allowed::All,
            b"resetkeys" => self.keys = Allowed::NOTHING,
            b"allchannels" | b"&*" => self.channels = Allowed::All,
            b"resetchannels" => self.channels = Allowed::NOTHING,
            b"alldbs" => self.databases = Allowed::All,
            b"resetdbs" => self.databases = Allowed::NOTHING,
            b"allcommands" => self.commands.allow_all(true),
            b"nocommands" => self.commands.allow_all(false),
            _ => return self.add(rule, table),
        }
        Ok(())
    }

    fn add(&mut self, rule: &[u8], table: &CommandTable) -> Result<(), RuleError> {
        match rule {
            // In `+command|argument`, the argument must not end with a parenthesis. Rules are
            // stored as text, where that parenthesis would end the selector too early.
            [b'+', .., b')'] => Err(RuleError::Parenthesis),
            [b'+', command @ ..] => self.commands.add(true, command, table),
            [b'-', command @ ..] => self.commands.add(false, command, table),
            [b'~' | b'%', ..] if self.keys.all() => Err(RuleError::AfterAllKeys),
            [b'~', pattern @ ..] => self.add_keys(Access::BOTH, pattern),
            [b'%', rest @ ..] => {
                let (access, pattern) = parse_access(rest).ok_or(RuleError::Syntax)?;
                self.add_keys(access, pattern)
            }
            [b'&', ..] if self.channels.all() => Err(RuleError::AfterAllChannels),
            [b'&', pattern @ ..] => {
                self.channels.add(checked_pattern(pattern)?);
                Ok(())
            }
            // `db=` is a Tombolo extension that limits the selector to the named databases.
            [b'd' | b'D', b'b' | b'B', b'=', names @ ..] if !names.is_empty() => {
                let names = names.split(|byte| *byte == b',');
                names.map(checked_pattern).try_for_each(|name| {
                    self.databases.add(name?);
                    Ok(())
                })
            }
            _ => Err(RuleError::Syntax),
        }
    }

    fn add_keys(&mut self, access: Access, pattern: &[u8]) -> Result<(), RuleError> {
        let pattern = checked_pattern(pattern)?;
        // `%R~a` and `%W~a` together are the same as `~a`.
        if let Allowed::Only(known) = &mut self.keys
            && let Some(known) = known.iter_mut().find(|known| known.pattern == pattern)
        {
            known.access.reads |= access.reads;
            known.access.writes |= access.writes;
            return Ok(());
        }
        self.keys.add(KeyPattern { access, pattern });
        Ok(())
    }

    /// True if the selector allows the command, without regard to its arguments.
    pub fn allows_command(&self, spec: &Spec) -> bool {
        self.commands.allow(spec, None)
    }

    /// Checks the command, then its table, its keys and its channels. Returns the first reason to
    /// deny the request.
    pub fn check(&self, request: &Request<'_>) -> Result<(), Denied> {
        let Request { spec, args, .. } = *request;
        // Commands such as `AUTH` are always allowed, so that a user without permissions can switch
        // to another user.
        if !spec.has(NO_AUTH) && !self.commands.allow(spec, args.get(1)) {
            return Err(Denied::Command);
        }
        if spec.access_to_all(args).is_some_and(|needed| !self.allows_all_keys(needed)) {
            return Err(Denied::AllKeys);
        }
        if !self.allows_databases(request) {
            return Err(Denied::Database);
        }
        let [first, others] = spec.access(args);
        for (index, at) in spec.key_positions(args).enumerate() {
            let needed = if index == 0 { first } else { others };
            if !self.allows_key(args.at(at), needed) {
                return Err(Denied::Key(at));
            }
        }
        let (channels, are_patterns) = spec.channel_positions(args.len());
        for at in channels {
            if !self.allows_channel(args.at(at), are_patterns) {
                return Err(Denied::Channel(at));
            }
        }
        Ok(())
    }

    fn allows_key(&self, key: &[u8], needed: Access) -> bool {
        let fits = |it: &KeyPattern| it.access.includes(needed) && glob::matches(&it.pattern, key);
        self.keys.all() || self.keys.patterns().iter().any(fits)
    }

    fn allows_all_keys(&self, needed: Access) -> bool {
        let fits = |it: &KeyPattern| it.access.includes(needed) && it.pattern == b"*";
        self.keys.all() || self.keys.patterns().iter().any(fits)
    }

    /// True if a channel is allowed. A PSUBSCRIBE pattern is allowed only by a rule with the
    /// identical pattern.
    pub fn allows_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let fits = |allowed: &Vec<u8>| match is_pattern {
            true => allowed == channel,
            false => glob::matches(allowed, channel),
        };
        self.channels.all() || self.channels.patterns().iter().any(fits)
    }

    fn allows_databases(&self, request: &Request<'_>) -> bool {
        let Request { spec, args, table, database } = *request;
        match spec.tables(args) {
            Scope::None => true,
            Scope::Selected => self.allows_table(table, database),
            Scope::Database(number) => self.allows_table(&database(number), database),
            Scope::Named(at) if at < args.len() => {
                self.allows_table(&String::from_utf8_lossy(args.at(at)), database)
            }
            Scope::Named(_) | Scope::All => self.databases.all(),
        }
    }

    /// True if a table is allowed. `database` returns the name of the table for a database number.
    pub fn allows_table(&self, name: &str, database: &dyn Fn(u8) -> String) -> bool {
        // Internal tables hold users and scripts, so no pattern may grant access to them.
        if name.starts_with(INTERNAL_TABLE_PREFIX) {
            return self.is_unrestricted();
        }
        let fits = |allowed: &Vec<u8>| {
            // A table's name cannot be a number, so a number always means a database number.
            let number = std::str::from_utf8(allowed).ok().and_then(|text| text.parse().ok());
            match number {
                Some(number) => database(number) == name,
                None => glob::matches(allowed, name.as_bytes()),
            }
        };
        self.databases.all() || self.databases.patterns().iter().any(fits)
    }

    /// Returns a copy of the selector without the restriction on databases.
    pub fn in_any_database(&self) -> Selector {
        Selector { databases: Allowed::All, ..self.clone() }
    }

    /// The rules on commands as text.
    pub fn describe_commands(&self) -> String {
        self.commands.describe()
    }

    /// The rules on keys as text.
    pub fn describe_keys(&self) -> Vec<u8> {
        let text = |it: &KeyPattern| {
            let sign: &[u8] = match it.access {
                Access::READ => b"%R~",
                Access::WRITE => b"%W~",
                _ => b"~",
            };
            [sign, &it.pattern].concat()
        };
        match &self.keys {
            Allowed::All => b"~*".to_vec(),
            Allowed::Only(patterns) => patterns.iter().map(text).collect::<Vec<_>>().join(&b' '),
        }
    }

    /// The rules on channels as text.
    pub fn describe_channels(&self) -> Vec<u8> {
        match &self.channels {
            Allowed::All => b"&*".to_vec(),
            Allowed::Only(patterns) => {
                let texts: Vec<_> =
                    patterns.iter().map(|it| [&b"&"[..], &it[..]].concat()).collect();
                texts.join(&b' ')
            }
        }
    }

    /// The rules on databases as text. Empty if all are allowed.
    pub fn describe_databases(&self) -> Vec<u8> {
        match &self.databases {
            Allowed::All => Vec::new(),
            Allowed::Only(names) if names.is_empty() => b"resetdbs".to_vec(),
            Allowed::Only(names) => [&b"db="[..], &names.join(&b',')[..]].concat(),
        }
    }

    /// Returns all rules as text that parses back to the selector.
    pub fn describe(&self) -> Vec<u8> {
        let channels = match self.channels.all() {
            true => self.describe_channels(),
            // Redis can be configured to grant new users all channels. Begin with `resetchannels`,
            // so that the text means the same there.
            false => [&b"resetchannels"[..], &self.describe_channels()[..]].join(&b' '),
        };
        let commands = self.describe_commands().into_bytes();
        let parts = [self.describe_keys(), channels, self.describe_databases(), commands];
        // Trim the parts, because a part without any pattern ends with a space.
        let parts: Vec<Vec<u8>> = parts.iter().map(|part| part.trim_ascii_end().to_vec()).collect();
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(&b' ')
    }
}

/// Parses what follows the `%` of a rule: `R`, `W` or both, and the pattern after a `~`.
fn parse_access(text: &[u8]) -> Option<(Access, &[u8])> {
    let at = text.iter().position(|byte| *byte == b'~')?;
    let access = match text[..at].to_ascii_lowercase().as_slice() {
        b"r" => Access::READ,
        b"w" => Access::WRITE,
        b"rw" | b"wr" => Access::BOTH,
        _ => return None,
    };
    Some((access, &text[at + 1..]))
}

/// Refuses patterns that would break the lines of the ACL file.
fn checked_pattern(pattern: &[u8]) -> Result<Vec<u8>, RuleError> {
    match pattern {
        _ if has_spaces(pattern) => Err(RuleError::Syntax),
        // Rules are stored and sent as text, where a final parenthesis would end the selector too
        // early.
        [.., b')'] => Err(RuleError::Parenthesis),
        _ => Ok(pattern.to_vec()),
    }
}

// ---- Requests, and the reasons to deny a request or reject a rule -------------------------------

/// A command whose permissions are to be checked.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The command's entry in the command table.
    pub spec: &'a Spec,
    /// The arguments of the command, beginning with its name.
    pub args: Args<'a>,
    /// Name of the selected table.
    pub table: &'a str,
    /// Returns the table name for a database number.
    pub database: &'a dyn Fn(u8) -> String,
}

/// Why a request was denied. The variants are in the order of the checks, so a greater variant
/// means that more of the request was allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denied {
    /// The user must not run the command at all.
    Command,
    /// The command could read or change keys that it does not name, as `SORT k BY weight_*` can,
    /// and the user lacks that permission on all keys.
    AllKeys,
    /// The command accesses a table that the user must not use.
    Database,
    /// The user lacks a permission on the key at this position.
    Key(usize),
    /// The user must not use the channel at this position.
    Channel(usize),
}

impl Denied {
    /// The name of the reason in ACL LOG.
    pub fn reason(self) -> &'static str {
        match self {
            Denied::Command => "command",
            Denied::Database => "database",
            Denied::AllKeys | Denied::Key(_) => "key",
            Denied::Channel(_) => "channel",
        }
    }

    /// The command, key or channel that was refused.
    pub fn object<'a>(self, spec: &'a Spec, args: Args<'a>) -> &'a [u8] {
        match self {
            Denied::Command | Denied::AllKeys | Denied::Database => spec.name.as_bytes(),
            Denied::Key(at) | Denied::Channel(at) => args.at(at),
        }
    }

    /// The text of the `NOPERM` error, as Redis words it.
    pub fn text(self, user: &str, spec: &Spec) -> String {
        let what = match self {
            Denied::Command => format!("run the '{}' command", spec.name),
            Denied::AllKeys => format!(
                "access all keys, which '{}' requires when it is called this way",
                spec.name
            ),
            Denied::Database => "access the database".to_owned(),
            Denied::Key(_) => return "No permissions to access a key".to_owned(),
            Denied::Channel(_) => return "No permissions to access a channel".to_owned(),
        };
        format!("User {user} has no permissions to {what}")
    }

    /// The error of a command that a script calls.
    pub fn text_in_script(self, user: &str, spec: &Spec) -> String {
        format!("ERR ACL failure in script: {}", self.text(user, spec))
    }

    /// The reason for which EXEC refuses a command that was queued.
    pub fn text_in_exec(self) -> &'static str {
        match self {
            Denied::Command => "no permission to execute the command or subcommand",
            Denied::Database => "no permission to access the database",
            Denied::AllKeys | Denied::Key(_) => "no permission to touch the specified keys",
            Denied::Channel(_) => "no permission to access one of the channels used as arguments",
        }
    }
}

/// Error in a rule. The texts are Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of a variant says what it means")]
pub enum RuleError {
    #[error("Unknown command or category name in ACL")]
    Unknown,
    #[error("Syntax error")]
    Syntax,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not \
         have any effect. Try 'resetkeys' to start with an empty list of patterns"
    )]
    AfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does \
         not have any effect. Try 'resetchannels' to start with an empty list of channels"
    )]
    AfterAllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error(
        "The password hash must be exactly 64 characters and contain only lowercase hexadecimal \
         characters"
    )]
    Hash,
    #[error("Allowing first-arg of a subcommand is not supported")]
    ArgumentOfSubcommand,
    #[error("A pattern cannot end with a parenthesis. Write [)] instead")]
    Parenthesis,
}

/// True if a name or pattern has a space or a zero byte, which cannot be written to the ACL file.
pub fn has_spaces(text: &[u8]) -> bool {
    // Vertical tabs are spaces in C, and so in Redis.
    text.iter().any(|byte| byte.is_ascii_whitespace() || matches!(byte, 0 | 0x0b))
}

// ---- Rules on commands, such as `+get`, `-config|set` and `+@read` ------------------------------

/// ACL rules on commands, oldest first. The last matching rule decides about a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct CommandRules {
    /// True if commands that match no rule are allowed.
    all: bool,
    rules: Vec<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    allows: bool,
    target: Target,
}

/// What a rule on commands applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Target {
    Category(Category),
    /// A command with its subcommands, or one subcommand, as in `config|get`.
    Command(String),
    /// A command together with a specific first argument.
    Argument(String, String),
}

impl Target {
    fn concerns(&self, spec: &Spec, argument: Option<&[u8]>) -> bool {
        match self {
            Target::Category(category) => spec.is_in(*category),
            Target::Command(name) => covers(name, spec.name),
            Target::Argument(name, first_arg) => {
                let same = |given: &[u8]| given.eq_ignore_ascii_case(first_arg.as_bytes());
                name == spec.name && argument.is_some_and(same)
            }
        }
    }

    /// True if a rule with this target makes an earlier rule with the target `old` irrelevant. For
    /// example, `-config` replaces `+config|get`.
    fn replaces(&self, old: &Target) -> bool {
        match (self, old) {
            (Target::Command(name), Target::Command(old) | Target::Argument(old, _)) => {
                covers(name, old)
            }
            _ => self == old,
        }
    }
}

/// True if `name` is `command` itself or its parent command.
fn covers(name: &str, command: &str) -> bool {
    command.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
}

impl CommandRules {
    fn allow_all(&mut self, all: bool) {
        *self = CommandRules { all, rules: Vec::new() };
    }

    /// True if every command is allowed.
    fn are_all_allowed(&self) -> bool {
        self.all && self.rules.is_empty()
    }

    /// True if a command is allowed. `argument` is the command's first argument.
    fn allow(&self, spec: &Spec, argument: Option<&[u8]>) -> bool {
        // Later rules overrule earlier ones, as in Redis.
        let latest = self.rules.iter().rfind(|rule| rule.target.concerns(spec, argument));
        latest.map_or(self.all, |rule| rule.allows)
    }

    /// Adds a rule, as it is written after its `+` or `-`.
    fn add(&mut self, allows: bool, rule: &[u8], table: &CommandTable) -> Result<(), RuleError> {
        let text = std::str::from_utf8(rule).map_err(|_| RuleError::Unknown)?;
        let target = match text.strip_prefix('@') {
            Some(all) if all.eq_ignore_ascii_case("all") => {
                self.allow_all(allows);
                return Ok(());
            }
            Some(name) => {
                Target::Category(Category::find(name.as_bytes()).ok_or(RuleError::Unknown)?)
            }
            None => parse_target(allows, text, table)?,
        };
        // Drop the rules that the new rule overrides, so that the list does not grow with each
        // change.
        self.rules.retain(|old| !target.replaces(&old.target));
        self.rules.push(Rule { allows, target });
        // Drop leading rules that allow what `+@all` allows already. Otherwise `+@all +get` would
        // count as restricted.
        let repeated = self.rules.iter().take_while(|rule| self.all && rule.allows).count();
        self.rules.drain(..repeated);
        Ok(())
    }

    /// Returns the rules as text that parses back to the same rules.
    fn describe(&self) -> String {
        let mut text = if self.all { "+@all" } else { "-@all" }.to_owned();
        // Keep the original order, because a later rule overrides an earlier one.
        for Rule { allows, target } in &self.rules {
            text += if *allows { " +" } else { " -" };
            match target {
                Target::Category(category) => text.extend(["@", category.name()]),
                Target::Command(name) => text += name,
                Target::Argument(name, first_arg) => text.extend([name, "|", first_arg]),
            }
        }
        text
    }
}

/// Parses the name of a command, which may have a subcommand or an allowed first argument.
fn parse_target(allows: bool, text: &str, table: &CommandTable) -> Result<Target, RuleError> {
    let name = text.to_ascii_lowercase();
    let known = table.named(name.as_bytes()).is_some() || is_redis_only(&name);
    if known {
        return Ok(Target::Command(name));
    }
    // As in Redis, only a `+` rule may name a first argument, as in `+select|0`.
    let Some((command, argument)) = text.rsplit_once('|').filter(|_| allows) else {
        return Err(RuleError::Unknown);
    };
    let command = command.to_ascii_lowercase();
    let spec = table.named(command.as_bytes()).ok_or(RuleError::Unknown)?;
    match argument {
        _ if spec.name.contains('|') => Err(RuleError::ArgumentOfSubcommand),
        "" => Err(RuleError::Syntax),
        _ if spec.subcommands > 0 => Err(RuleError::Unknown),
        argument => Ok(Target::Argument(command, argument.to_owned())),
    }
}

// ---- Commands that only Redis has ---------------------------------------------------------------
//
// Rules may name these commands, so that the ACL files of Redis work unchanged.

/// The commands and subcommands of Redis 7 that this server lacks, in alphabetical order.
const REDIS_ONLY_COMMANDS: &[&str] = &[
    "bgrewriteaof",
    "bgsave",
    "command|getkeysandflags",
    "config|rewrite",
    "debug",
    "failover",
    "lastsave",
    "latency|graph",
    "lolwut",
    "memory|doctor",
    "memory|malloc-stats",
    "memory|purge",
    "memory|stats",
    "migrate",
    "module|load",
    "module|loadex",
    "module|unload",
    "object|freq",
    "object|idletime",
    "pfdebug",
    "pfselftest",
    "psync",
    "replicaof",
    "restore-asking",
    "save",
    "script|debug",
    "shutdown",
    "slaveof",
    "swapdb",
];

/// True for a command of Redis that this server lacks, or a subcommand of it.
fn is_redis_only(name: &str) -> bool {
    let has = |name| REDIS_ONLY_COMMANDS.binary_search(&name).is_ok();
    has(name) || name.split_once('|').is_some_and(|(command, _)| has(command))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::{CommandRules, Denied, REDIS_ONLY_COMMANDS, Request, User, is_redis_only};
    use crate::command_table::tests::{TABLE, named};
    use crate::protocol::with_args;
    use crate::spec::Category;

    fn user(rules: &str) -> User {
        let mut user = User::default();
        user.apply_all(&rules.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &TABLE).unwrap();
        user
    }

    /// Tests a command in the table `default`, which is database 0.
    fn check(rules: &str, line: &str) -> Result<(), Denied> {
        let user = user(rules);
        with_args(line, |args| {
            let name = args.from(0).take(2).collect::<Vec<_>>().join(&b'|');
            let spec = named(&name).or_else(|| named(args.at(0))).unwrap();
            let database =
                |number| if number == 0 { "default".into() } else { format!("db{number}") };
            user.check(&Request { spec, args, table: "default", database: &database })
        })
    }

    #[test]
    fn a_command_needs_one_selector_that_allows_all_of_it() {
        let cases = [
            ("~a* +get", "get ab", Ok(())),
            ("~a* +get", "get b", Err(Denied::Key(1))),
            ("~a* +get", "set a b", Err(Denied::Command)),
            ("~a +mget (~b +mget)", "mget b b", Ok(())),
            ("~a +mget (~b +mget)", "mget b a", Err(Denied::Key(2))),
            ("%R~a %W~b +@all", "copy a b", Ok(())),
            ("%R~a %W~b +@all", "copy b a", Err(Denied::Key(1))),
            ("%W~a +@all", "exists a", Ok(())),
            ("%R~a %W~b +@all", "sort a store b", Ok(())),
            ("%R~a %W~b +@all", "sort b store a", Err(Denied::Key(1))),
            ("~a +@all", "sort a by nosort get #", Ok(())),
            ("~a +@all", "sort a get b_*", Err(Denied::AllKeys)),
            ("~* +@all db=0,3", "copy a b db 3", Err(Denied::Database)),
            ("%W~a +@all", "getdel a", Err(Denied::Key(1))),
            ("%R~* +@all", "tombolo first", Ok(())),
            ("%R~a* +@all", "tombolo first", Err(Denied::AllKeys)),
            ("&a* +@all", "psubscribe ab", Err(Denied::Channel(1))),
            ("&a* +@all", "subscribe ab", Ok(())),
            ("~* +@all db=0", "get a", Ok(())),
            ("~* +@all db=def*,3", "select 3", Ok(())),
            ("~* +@all db=3", "get a", Err(Denied::Database)),
            ("~* +@all resetdbs", "ping", Ok(())),
            ("~* +@all db=0", "tombolo drop other", Err(Denied::Database)),
            ("~* +@all", "select tombolo:users", Err(Denied::Database)),
            ("~* &* +@all", "select tombolo:users", Ok(())),
            ("-@all", "auth x", Ok(())),
        ];
        for (rules, line, expected) in cases {
            assert_eq!(check(rules, line), expected, "{rules}: {line}");
        }
    }

    #[test]
    fn permissions_can_be_sent_to_another_node() {
        let database = |_| String::new();
        let user = user("on >secret ~a +get db=orders (~b +set)");
        assert_eq!(User::unrestricted().permissions_in("t", &database), b"");
        let there = String::from_utf8(user.permissions_in("t", &database)).unwrap();
        assert_eq!(there, "off (~b resetchannels -@all +set)");
        let there = User::parse(&user.permissions_in("orders", &database), &TABLE);
        assert_eq!(there.others().len(), 2);
        assert!(!there.is_on() && there.passwords().len() == 0);
    }

    #[test]
    fn a_user_needs_one_of_its_passwords() {
        let mut user = user("on >secret");
        assert!(user.accepts(b"secret") && !user.accepts(b"other"));
        user.apply_all(&[b"nopass"], &TABLE).unwrap();
        assert!(user.accepts(b"other") && user.needs_no_password());
        user.apply_all(&[b">other"], &TABLE).unwrap();
        assert!(!user.accepts(b"secret") && !user.needs_no_password());
        user.apply_all(&[b"off"], &TABLE).unwrap();
        assert!(!user.accepts(b"other"));
        assert!(
            user.apply_all(&[b"<secret"], &TABLE)
                .unwrap_err()
                .to_string()
                .ends_with("does not exist")
        );
    }

    const RULES: &[&str] = &[
        "on",
        "off",
        "nopass",
        "resetpass",
        ">a",
        ">b",
        "reset",
        "sanitize-payload",
        "~*",
        "~a*",
        "%R~b",
        "%W~b",
        "resetkeys",
        "&*",
        "&a",
        "resetchannels",
        "alldbs",
        "resetdbs",
        "db=1,t*",
        "+@all",
        "-@all",
        "+@read",
        "-get",
        "+config|get",
        "+select|0",
        "(~a +get)",
        "(db=1 &a -@all)",
        "clearselectors",
        "+swapdb",
        "",
    ];

    proptest! {
        #[test]
        fn a_user_is_read_as_it_was_written(rules in vec(select(RULES), 0..20)) {
            let mut user = User::default();
            for rule in rules {
                // Ignore the error: some of the random rules contradict earlier ones, and are
                // refused.
                let _ = user.apply_all(&[rule.as_bytes()], &TABLE);
            }
            prop_assert_eq!(User::parse(&user.describe(), &TABLE), user);
        }
    }

    fn commands(rules: &str) -> CommandRules {
        let mut commands = CommandRules::default();
        for rule in rules.split_whitespace() {
            commands.add(rule.starts_with('+'), &rule.as_bytes()[1..], &TABLE).unwrap();
        }
        commands
    }

    fn allowed(rules: &str, line: &str) -> bool {
        let mut words = line.split(' ');
        let spec = named(words.next().unwrap().as_bytes()).unwrap();
        commands(rules).allow(spec, words.next().map(str::as_bytes))
    }

    #[test]
    fn the_latest_rule_decides() {
        assert!(!allowed("", "get"));
        assert!(allowed("+GET", "get") && !allowed("+get", "set"));
        assert!(allowed("+@read -@string +mget", "mget") && !allowed("+@read -@string", "get"));
        assert!(allowed("+@all -config +config|get", "config|get"));
        assert!(!allowed("+@all -config +config|get", "config|set"));
        assert!(!allowed("+config|get -config", "config|get"));
        assert!(allowed("+select|0", "select 0") && !allowed("+select|0", "select 1"));
        assert!(!allowed("+select|0 -select", "select 0"));
        assert!(!allowed("+select|0 -@connection", "select 0"));
    }

    #[test]
    fn rules_that_have_lost_their_effect_are_dropped() {
        let cases = [
            ("+get -get +get", "-@all +get"),
            ("+config|get +config|set -config", "-@all -config"),
            ("+get +@read +get", "-@all +@read +get"),
            ("+get +@all -@dangerous", "+@all -@dangerous"),
            ("+select|0 +select|1 +select", "-@all +select"),
        ];
        for (rules, text) in cases {
            assert_eq!(commands(rules).describe(), text);
        }
    }

    #[test]
    fn wrong_rules_are_refused_with_the_errors_of_redis() {
        let cases = [
            ("+nonsense", "Unknown command or category name in ACL"),
            ("-select|0", "Unknown command or category name in ACL"),
            ("+config|nonsense", "Unknown command or category name in ACL"),
            ("+@nonsense", "Unknown command or category name in ACL"),
            ("+get|", "Syntax error"),
            ("+config|get|x", "Allowing first-arg of a subcommand is not supported"),
        ];
        for (rule, text) in cases {
            let refused =
                CommandRules::default().add(rule.starts_with('+'), &rule.as_bytes()[1..], &TABLE);
            assert_eq!(refused.unwrap_err().to_string(), text, "{rule}");
        }
    }

    fn rule() -> impl Strategy<Value = String> {
        let categories = Category::ALL.iter().map(|(_, name)| format!("@{name}"));
        let names = TABLE.all().iter().map(|spec| spec.name.to_owned());
        let targets: Vec<String> = categories.chain(names).chain(["@all".to_owned()]).collect();
        (any::<bool>(), select(targets))
            .prop_map(|(allows, target)| format!("{}{target}", if allows { '+' } else { '-' }))
    }

    proptest! {
        /// Compares the rules with a simple model of Redis: each command has a switch, and each
        /// rule turns the switches of its commands on or off.
        #[test]
        fn rules_do_what_one_switch_for_each_command_does(
            rules in proptest::collection::vec(rule(), 0..12)
        ) {
            let all: Vec<_> = TABLE.all().iter().collect();
            let mut switches = vec![false; all.len()];
            for rule in &rules {
                let target = &rule[1..];
                for (spec, switch) in all.iter().zip(&mut switches) {
                    let command = spec.name.split('|').next().unwrap();
                    let is_targeted = match target.strip_prefix('@') {
                        Some("all") => true,
                        Some(name) => spec.is_in(Category::find(name.as_bytes()).unwrap()),
                        None => target == spec.name || target == command,
                    };
                    if is_targeted {
                        *switch = rule.starts_with('+');
                    }
                }
            }
            let commands = commands(&rules.join(" "));
            let again = self::commands(&commands.describe());
            prop_assert_eq!(&again, &commands);
            for (spec, switch) in all.iter().zip(switches) {
                prop_assert_eq!(commands.allow(spec, None), switch, "{}", spec.name);
            }
        }
    }

    #[test]
    fn no_implemented_command_is_listed_as_redis_only() {
        assert!(REDIS_ONLY_COMMANDS.is_sorted());
        assert_eq!(REDIS_ONLY_COMMANDS.iter().find(|name| named(name.as_bytes()).is_some()), None);
        assert!(is_redis_only("debug|sleep") && is_redis_only("debug") && !is_redis_only("get"));
    }
}
