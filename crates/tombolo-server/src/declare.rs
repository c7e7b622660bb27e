//! Declarations of tables that clients create or alter, over RESP or HTTP.

use std::pin::pin;
use std::str::FromStr;
use std::time::Duration;

use tombolo_node::{
    Consistency, CreateError, Encoding, Evict, Kind, Merge, Node, OwnerDown, Policy, RawTable,
    TableConfig, UnknownWord,
};
use tombolo_redis::DATABASES;
use tombolo_redis::acl::OWN_TABLES;

use crate::time::unix_millis;

/// The error for the option `fragments` of earlier releases, in every interface that had it.
pub const FRAGMENTS_REMOVED: &str =
    "fragments were removed in 0.4.0, because every table is sharded internally; omit the option";

/// Longest wait for a new table whose content has to come from peers first, and for an
/// operator's write that goes through the leader.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);

/// Interval at which a strict table is looked for while it is being created.
const ASKING: Duration = Duration::from_millis(10);

/// A valid request for a table: from `TOMBOLO CREATE`, from HTTP, or from the configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableSpec {
    name: String,
    declaration: TableConfig,
    number: Option<u8>,
}

impl TableSpec {
    /// Describes a table. With a `number` from 1 to 15, Redis clients get it by `SELECT number`.
    ///
    /// # Errors
    ///
    /// A text for the user, if the name, the declaration or the number is invalid.
    pub fn new(name: &str, declaration: TableConfig, number: Option<u8>) -> Result<Self, String> {
        check_name(name)?;
        declaration.check().map_err(|error| error.to_string())?;
        declaration.ttl_millis().map(check_ttl).transpose()?;
        if number.is_some_and(|number| !(1..DATABASES).contains(&number)) {
            return Err(format!(
                "the index (database number) must be a number from 1 to {}",
                DATABASES - 1
            ));
        }
        if name.starts_with(OWN_TABLES) && number.is_some() {
            return Err(
                "the server's internal tables cannot have a database number; SELECT them by name"
                    .to_owned(),
            );
        }
        Ok(TableSpec { name: name.to_owned(), declaration, number })
    }

    /// Returns the name of the table.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the settings of the table.
    pub fn declaration(&self) -> &TableConfig {
        &self.declaration
    }

    /// Returns the database number that the table gets, if any.
    pub fn number(&self) -> Option<u8> {
        self.number
    }
}

/// The error for a request that alters the database number of a table.
pub(crate) const INDEX_NOT_ALTERED: &str = "the database number cannot be altered; use CREATE with \
                                            INDEX, which also works for an existing table";

/// A field of a declaration that clients give as a word.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Field {
    Kind,
    Policy,
    OwnerDown,
    Merge,
    Consistency,
    Evict,
    Encoding,
}

/// The fields of a declaration that a client gave. A field that was not given keeps its default in
/// a new table, and its value in an existing one.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct DeclarationChanges {
    kind: Option<Kind>,
    pub(crate) policy: Option<Policy>,
    owner_down: Option<OwnerDown>,
    merge: Option<Merge>,
    consistency: Option<Consistency>,
    evict: Option<Evict>,
    encoding: Option<Encoding>,
    /// Time to live in milliseconds. When a table is altered, 0 removes its time to live.
    pub(crate) ttl: Option<u64>,
    /// Memory limit of the table in bytes. In an alteration, 0 removes the limit.
    pub(crate) max_memory: Option<u64>,
}

impl DeclarationChanges {
    /// Parses `word` as the value of `field`, in upper or lower case. Only the field paths and
    /// function names in a policy's brackets are case-sensitive.
    pub(crate) fn set(&mut self, field: Field, word: &str) -> Result<(), UnknownWord> {
        match field {
            Field::Kind => self.kind = Some(in_any_case(word)?),
            Field::Policy => self.policy = Some(policy(word)?),
            Field::OwnerDown => self.owner_down = Some(in_any_case(word)?),
            Field::Merge => self.merge = Some(in_any_case(word)?),
            Field::Consistency => self.consistency = Some(in_any_case(word)?),
            Field::Evict => self.evict = Some(in_any_case(word)?),
            Field::Encoding => self.encoding = Some(in_any_case(word)?),
        }
        Ok(())
    }

    /// The declaration of a new table. By default it takes the commands of a numbered database.
    pub(crate) fn declaration(self) -> TableConfig {
        let ttl = self.ttl.map(Duration::from_millis);
        let max_memory = self.max_memory;
        // `over` treats 0 as "remove the limit". A new table has no limit to remove, so the 0 is
        // kept and refused later.
        TableConfig { ttl, max_memory, ..self.over(TableConfig::default()) }
    }

    /// Applies the changes to an existing declaration. The kind is applied too, although
    /// no table can change it: the node then refuses the alteration, and says why.
    pub(crate) fn over(self, old: TableConfig) -> TableConfig {
        TableConfig {
            kind: self.kind.unwrap_or(old.kind),
            policy: self.policy.unwrap_or(old.policy),
            owner_down: self.owner_down.unwrap_or(old.owner_down),
            merge: self.merge.unwrap_or(old.merge),
            ttl: match self.ttl {
                Some(0) => None,
                given => given.map(Duration::from_millis).or(old.ttl),
            },
            consistency: self.consistency.unwrap_or(old.consistency),
            max_memory: match self.max_memory {
                Some(0) => None,
                given => given.or(old.max_memory),
            },
            evict: self.evict.unwrap_or(old.evict),
            encoding: self.encoding.unwrap_or(old.encoding),
        }
    }
}

/// Parses a word in upper or lower case.
pub(crate) fn in_any_case<T: FromStr>(word: &str) -> Result<T, T::Err> {
    // The first attempt's error is returned, because it quotes the word as the client wrote it.
    word.parse().or_else(|error| word.to_ascii_lowercase().parse().map_err(|_| error))
}

/// Parses a policy. Only its name is converted to lower case: the field path in brackets is
/// case-sensitive.
fn policy(word: &str) -> Result<Policy, UnknownWord> {
    let name = word.find('(').unwrap_or(word.len());
    let lower = word[..name].to_ascii_lowercase() + &word[name..];
    lower.parse()
}

/// Refuses names that SELECT could not address, and names with spaces, which would break the
/// one-line formats of INFO.
fn check_name(name: &str) -> Result<(), &'static str> {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    if !(1..=100).contains(&name.len()) || !name.bytes().all(fits) {
        return Err(
            "a table name must consist of 1 to 100 letters, digits and the characters '-_.:'",
        );
    }
    if name.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(
            "a table name must not be a number, because SELECT would treat it as a database number",
        );
    }
    Ok(())
}

/// Refuses a time to live that ends beyond the range of Redis's expiry times.
pub(crate) fn check_ttl(millis: u64) -> Result<u64, String> {
    // Redis sends expiry times as signed 64-bit numbers, so the sum has to fit into one.
    let fits = i64::try_from(millis).is_ok_and(|millis| {
        i64::try_from(unix_millis()).is_ok_and(|now| now.checked_add(millis).is_some())
    });
    if fits {
        Ok(millis)
    } else {
        Err(format!("a TTL of {millis} ms is too long; use a shorter one"))
    }
}

/// Returns the declaration of the server's own tables. The policy is `last_writer_wins`, so that a
/// deleted user stays deleted although another node has changed it earlier in a partition.
pub(crate) fn own_declaration() -> TableConfig {
    TableConfig::last_writer_wins()
}

/// Refuses a new table while the memory is full: even an empty table takes about 40 KB.
pub(crate) fn check_room(node: &Node, name: &str) -> Result<(), tombolo_node::WriteError> {
    let is_full = node.memory().percent().is_some_and(|percent| percent >= 100);
    let is_refused = is_full && node.raw_table(name).is_none();
    if is_refused { Err(tombolo_node::WriteError::MemoryFull) } else { Ok(()) }
}

/// Declares a table and waits until it takes writes, for at most `patience`. After that the table
/// is returned as it is: it may still wait for its first sync.
pub(crate) async fn declare(
    node: &Node,
    name: &str,
    declaration: TableConfig,
    patience: Duration,
) -> Result<RawTable, CreateError> {
    let mut opening = pin!(node.raw_table_with(name, declaration));
    loop {
        match tokio::time::timeout(patience, &mut opening).await {
            // A strict table, or one with the name of such, waits for the log.
            Err(_) if node.raw_table(name).is_none() => tokio::time::sleep(ASKING).await,
            // Only the wait for the table's content has ended.
            Err(_) => return node.raw_table(name).ok_or(CreateError::Stopped),
            Ok(Err(error @ CreateError::CannotJoin(_))) => {
                return node.raw_table(name).ok_or(error);
            }
            Ok(created) => return created,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{DeclarationChanges, Field, check_name, check_ttl};

    fn changes(fields: &[(Field, &str)]) -> DeclarationChanges {
        let mut changes = DeclarationChanges::default();
        fields.iter().for_each(|(field, word)| changes.set(*field, word).unwrap());
        changes
    }

    #[test]
    fn fields_that_are_not_given_stay() {
        let new = changes(&[(Field::Kind, "BAG"), (Field::Policy, "LAST_VERSION(/Version)")]);
        let new = DeclarationChanges { ttl: Some(5), ..new }.declaration();
        assert_eq!(
            new.to_string(),
            "kind=bag policy=last_version(/Version) owner_down=keep ttl=5ms"
        );
        let altered =
            changes(&[(Field::Merge, "Hold"), (Field::OwnerDown, "hide")]).over(new.clone());
        let text = "kind=bag policy=last_version(/Version) owner_down=hide merge=manual ttl=5ms";
        assert_eq!(altered.to_string(), text);
        assert_eq!(
            DeclarationChanges { ttl: Some(0), ..DeclarationChanges::default() }.over(altered).ttl,
            None
        );

        assert_eq!(DeclarationChanges::default().over(new.clone()), new);
        assert!(DeclarationChanges::default().declaration().takes_collections());
    }

    #[test]
    fn a_new_table_whose_records_end_at_once_is_refused() {
        let declaration =
            DeclarationChanges { ttl: Some(0), ..DeclarationChanges::default() }.declaration();
        assert!(declaration.check().unwrap_err().to_string().contains("ttl of 0"));
    }

    #[test]
    fn an_unknown_word_is_refused_with_the_list_of_known_ones() {
        let cases = [
            (Field::Kind, "list", "set, ordered_set or bag"),
            (Field::Policy, "lww", "larger_side_wins"),
            (Field::OwnerDown, "no", "keep or hide"),
            (Field::Merge, "Never", "auto or manual"),
            (Field::Consistency, "quorum", "eventual, ordered, zonal or strict"),
            (Field::Evict, "lru", "allkeys-lru"),
        ];
        for (field, word, known) in cases {
            let error = DeclarationChanges::default().set(field, word).unwrap_err().to_string();
            assert!(error.contains(word) && error.contains(known), "{error}");
        }
    }

    #[test]
    fn unusable_names_and_ttls_are_refused() {
        assert!(check_name("a.b-c_d:1").is_ok());
        for name in ["", "a b", "12", &"x".repeat(101), "ä"] {
            assert!(check_name(name).is_err(), "{name}");
        }
        assert_eq!(check_ttl(5), Ok(5));
        assert!(check_ttl(u64::MAX).is_err() && check_ttl(i64::MAX as u64).is_err());
    }
}
