//! Parses and validates the table configurations that clients request, over the Redis protocol or
//! HTTP.
//!
//! Both protocols collect their options in a [`ConfigChanges`]. To alter a table, the changes are
//! applied to its current configuration. To create one, they are applied to the defaults, and
//! validated as a [`TableSpec`].

use std::pin::pin;
use std::str::FromStr;
use std::time::Duration;

use tombolo_node::{
    Consistency, CreateError, Encoding, Evict, Kind, Merge, Node, OwnerDown, Policy, RawTable,
    TableConfig, UnknownWord,
};
use tombolo_redis::DATABASES;
use tombolo_redis::acl::INTERNAL_TABLE_PREFIX;

use crate::time::unix_millis;
use crate::timeouts::STRICT_CREATE_POLL_INTERVAL;

/// The error for the option `fragments` of earlier releases, in every interface that had it.
pub const FRAGMENTS_REMOVED: &str =
    "fragments were removed in 0.4.0, because every table is sharded internally; omit the option";

/// The error for a request that alters the database number of a table.
pub(crate) const INDEX_NOT_ALTERED: &str = "the database number cannot be altered; use CREATE with \
                                            INDEX, which also works for an existing table";

/// A valid request for a table: from `TOMBOLO CREATE`, from HTTP, or from the configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableSpec {
    name: String,
    config: TableConfig,
    number: Option<u8>,
}

impl TableSpec {
    /// Describes a table. With a `number` from 1 to 15, Redis clients get it by `SELECT number`.
    ///
    /// # Errors
    ///
    /// A message for the user, if the name, the configuration or the number is invalid.
    pub fn new(name: &str, config: TableConfig, number: Option<u8>) -> Result<Self, String> {
        check_name(name)?;
        config.check().map_err(|error| error.to_string())?;
        config.ttl_millis().map(check_ttl).transpose()?;
        if number.is_some_and(|number| !(1..DATABASES).contains(&number)) {
            return Err(format!(
                "the index (database number) must be a number from 1 to {}",
                DATABASES - 1
            ));
        }
        if name.starts_with(INTERNAL_TABLE_PREFIX) && number.is_some() {
            return Err(
                "the server's internal tables cannot have a database number; SELECT them by name"
                    .to_owned(),
            );
        }
        Ok(TableSpec { name: name.to_owned(), config, number })
    }

    /// Returns the name of the table.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the configuration of the table.
    pub fn config(&self) -> &TableConfig {
        &self.config
    }

    /// Returns the database number that the table gets, if any.
    pub fn number(&self) -> Option<u8> {
        self.number
    }
}

/// An option of a table's configuration whose value is a keyword, such as `bag`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ConfigField {
    Kind,
    Policy,
    OwnerDown,
    Merge,
    Consistency,
    Evict,
    Encoding,
}

/// The options that a client has given for a table. An omitted option keeps its default in a new
/// table, and its value in an existing one.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ConfigChanges {
    kind: Option<Kind>,
    pub(crate) policy: Option<Policy>,
    owner_down: Option<OwnerDown>,
    merge: Option<Merge>,
    consistency: Option<Consistency>,
    evict: Option<Evict>,
    encoding: Option<Encoding>,
    /// Time to live in milliseconds. When a table is altered, 0 removes its time to live.
    pub(crate) ttl: Option<u64>,
    /// Memory limit of the table in bytes. When a table is altered, 0 removes the limit.
    pub(crate) max_memory: Option<u64>,
}

impl ConfigChanges {
    /// Parses `word` as the value of `field`, in upper or lower case. Only the field paths and
    /// function names in a policy's brackets are case-sensitive.
    pub(crate) fn set(&mut self, field: ConfigField, word: &str) -> Result<(), UnknownWord> {
        match field {
            ConfigField::Kind => self.kind = Some(in_any_case(word)?),
            ConfigField::Policy => self.policy = Some(policy(word)?),
            ConfigField::OwnerDown => self.owner_down = Some(in_any_case(word)?),
            ConfigField::Merge => self.merge = Some(in_any_case(word)?),
            ConfigField::Consistency => self.consistency = Some(in_any_case(word)?),
            ConfigField::Evict => self.evict = Some(in_any_case(word)?),
            ConfigField::Encoding => self.encoding = Some(in_any_case(word)?),
        }
        Ok(())
    }

    /// Returns the configuration of a new table, with defaults for the omitted options.
    pub(crate) fn into_config(self) -> TableConfig {
        let ttl = self.ttl.map(Duration::from_millis);
        let max_memory = self.max_memory;
        // `apply_to` treats 0 as "remove the limit". A new table has no limit to remove, so keep
        // the 0, which the validation refuses.
        TableConfig { ttl, max_memory, ..self.apply_to(TableConfig::default()) }
    }

    /// Applies the changes to an existing configuration. The kind is applied too, although no table
    /// can change it: the node then refuses the change, and says why.
    pub(crate) fn apply_to(self, old: TableConfig) -> TableConfig {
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

/// Returns the configuration of the internal tables. The policy is `last_writer_wins`, so that a
/// deleted user stays deleted even if the other side of a partition changed it earlier.
pub(crate) fn internal_table_config() -> TableConfig {
    TableConfig::last_writer_wins()
}

/// Refuses a new table while the memory is full: even an empty table takes up to 52 KB.
pub(crate) fn check_free_memory(node: &Node, name: &str) -> Result<(), tombolo_node::WriteError> {
    let is_full = node.memory().percent().is_some_and(|percent| percent >= 100);
    let is_refused = is_full && node.raw_table(name).is_none();
    if is_refused { Err(tombolo_node::WriteError::MemoryFull) } else { Ok(()) }
}

/// Opens or creates a table, and waits until it accepts writes. After `timeout` the table is
/// returned as it is, so its initial sync may still be running.
pub(crate) async fn open_or_create(
    node: &Node,
    name: &str,
    config: TableConfig,
    timeout: Duration,
) -> Result<RawTable, CreateError> {
    let is_strict = config.is_strict();
    let mut opening = pin!(node.raw_table_with(name, config));
    loop {
        match tokio::time::timeout(timeout, &mut opening).await {
            // The table does not exist yet, or a strict table has taken its name. Both wait for the
            // Raft log, which has its own time limit.
            Err(_) if node.raw_table(name).is_none_or(|it| it.is_strict() && !is_strict) => {
                tokio::time::sleep(STRICT_CREATE_POLL_INTERVAL).await
            }
            // The table exists, and only its initial sync is slow.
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
    use super::{ConfigChanges, ConfigField, check_name, check_ttl};

    fn changes(fields: &[(ConfigField, &str)]) -> ConfigChanges {
        let mut changes = ConfigChanges::default();
        fields.iter().for_each(|(field, word)| changes.set(*field, word).unwrap());
        changes
    }

    #[test]
    fn fields_that_are_not_given_stay() {
        let new =
            changes(&[(ConfigField::Kind, "BAG"), (ConfigField::Policy, "LAST_VERSION(/Version)")]);
        let new = ConfigChanges { ttl: Some(5), ..new }.into_config();
        assert_eq!(
            new.to_string(),
            "kind=bag policy=last_version(/Version) owner_down=keep ttl=5ms"
        );
        let altered = changes(&[(ConfigField::Merge, "Hold"), (ConfigField::OwnerDown, "hide")])
            .apply_to(new.clone());
        let text = "kind=bag policy=last_version(/Version) owner_down=hide merge=manual ttl=5ms";
        assert_eq!(altered.to_string(), text);
        assert_eq!(
            ConfigChanges { ttl: Some(0), ..ConfigChanges::default() }.apply_to(altered).ttl,
            None
        );

        assert_eq!(ConfigChanges::default().apply_to(new.clone()), new);
        assert!(ConfigChanges::default().into_config().takes_collections());
    }

    #[test]
    fn a_new_table_whose_records_end_at_once_is_refused() {
        let config = ConfigChanges { ttl: Some(0), ..ConfigChanges::default() }.into_config();
        assert!(config.check().unwrap_err().to_string().contains("ttl of 0"));
    }

    #[test]
    fn an_unknown_word_is_refused_with_the_list_of_known_ones() {
        let cases = [
            (ConfigField::Kind, "list", "set, ordered_set or bag"),
            (ConfigField::Policy, "lww", "larger_side_wins"),
            (ConfigField::OwnerDown, "no", "keep or hide"),
            (ConfigField::Merge, "Never", "auto or manual"),
            (ConfigField::Consistency, "quorum", "eventual, ordered, zonal or strict"),
            (ConfigField::Evict, "lru", "allkeys-lru"),
        ];
        for (field, word, known) in cases {
            let error = ConfigChanges::default().set(field, word).unwrap_err().to_string();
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
