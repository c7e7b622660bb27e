//! An ACL user: credentials, and one or more selectors with permissions.
//!
//! Rules change a user one after the other, as in `ACL SETUSER`. A rule about credentials, such as
//! `on` or `>secret`, is handled here. A rule in parentheses adds a selector, and any other rule
//! changes the *root* selector. Passwords are kept only as SHA-256 hashes.
//!
//! A user leaves this module only as text: [`User::describe`] for storing it, and
//! [`User::permissions_in`] for the leader that executes the user's scripts. [`User::parse`] reads
//! both.

use std::fmt::Write;

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::selector::{Denied, Request, RuleError, Selector};
use crate::command_table::CommandTable;
use crate::spec::Spec;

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

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::{Denied, Request, User};
    use crate::command_table::tests::{TABLE, named};
    use crate::protocol::with_args;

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
}
