//! Categories and groups of commands, as the rules of users and COMMAND name them.

/// Category of commands. The names are Redis's.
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
    /// The operator's commands of Tombolo. Redis has no such category.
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

    /// The name in rules, without the `@`.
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

    /// The category that the commands of the group belong to, unless their rows name others.
    pub(super) fn category(self) -> Option<Category> {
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
