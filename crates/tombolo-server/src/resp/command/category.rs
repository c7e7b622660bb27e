//! Categories of commands, as the rules of users and COMMAND INFO name them.

use super::{
    lookup,
    spec::{ADMIN, BLOCKING, FAST, READ, Spec, WRITE},
};

/// Category of commands. The names are Redis's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Category {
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
    pub(crate) const ALL: [(Category, &'static str); 22] = [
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
    pub(crate) fn find(name: &[u8]) -> Option<Category> {
        let is_meant = |(_, known): &&(Category, &str)| known.as_bytes().eq_ignore_ascii_case(name);
        Category::ALL.iter().find(is_meant).map(|(category, _)| *category)
    }

    pub(crate) fn name(self) -> &'static str {
        Category::ALL[self as usize].1
    }

    /// The category that the commands of a group belong to.
    fn of_group(group: &str) -> Option<Category> {
        Some(match group {
            "string" => Category::String,
            "hash" => Category::Hash,
            "set" => Category::Set,
            "sorted-set" => Category::SortedSet,
            "list" => Category::List,
            "bitmap" => Category::Bitmap,
            "hyperloglog" => Category::HyperLogLog,
            "geo" => Category::Geo,
            "generic" => Category::Keyspace,
            "pubsub" => Category::Pubsub,
            "connection" => Category::Connection,
            "transactions" => Category::Transaction,
            "scripting" => Category::Scripting,
            _ => return None,
        })
    }
}

impl Spec {
    /// True if the command belongs to a category.
    pub(crate) fn is_in(&'static self, category: Category) -> bool {
        // For scripts and transactions, READ and WRITE only say what they might do. The commands
        // inside them are checked one by one.
        let is_frame = matches!(self.group, "scripting" | "transactions");
        match category {
            Category::Fast => return self.has(FAST),
            Category::Slow => return !self.has(FAST),
            // A command that only has subcommands does nothing by itself.
            _ if !self.subcommands.is_empty() && !self.takes(1) => return false,
            Category::Read if self.has(READ) && !is_frame => return true,
            Category::Write if self.has(WRITE) && !is_frame => return true,
            Category::Admin | Category::Dangerous if self.has(ADMIN) => return true,
            Category::Operate => return self.has(ADMIN) && self.name.starts_with("tombolo|"),
            Category::Blocking => return self.has(BLOCKING),
            _ => {}
        }
        let command = lookup::command_of(self);
        match self.categories.or(command.categories) {
            Some(given) => given.contains(&category),
            None => Category::of_group(command.group) == Some(category),
        }
    }

    /// The categories that the command belongs to.
    pub(crate) fn categories(&'static self) -> impl Iterator<Item = Category> {
        Category::ALL.iter().map(|(category, _)| *category).filter(|it| self.is_in(*it))
    }
}

#[cfg(test)]
mod tests {
    use super::Category;
    use crate::resp::command::lookup;

    #[test]
    fn names_and_numbers_agree() {
        for (place, (category, name)) in Category::ALL.iter().enumerate() {
            assert_eq!(*category as usize, place);
            assert_eq!(category.name(), *name);
            assert_eq!(Category::find(name.to_ascii_uppercase().as_bytes()), Some(*category));
        }
        assert_eq!(Category::find(b"all"), None);
    }

    #[test]
    fn categories_follow_from_the_row_of_a_command() {
        let of = |name: &str| {
            let spec = lookup::named(name.as_bytes()).unwrap();
            spec.categories().map(Category::name).collect::<Vec<_>>().join(" ")
        };
        let cases = [
            ("get", "read string fast"),
            ("set", "write string slow"),
            ("flushall", "keyspace write slow dangerous"),
            ("config", "slow"),
            ("config|get", "admin slow dangerous"),
            ("client|id", "slow connection"),
            ("watch", "fast transaction"),
            ("eval", "slow scripting"),
            ("wait", "slow connection"),
            ("tombolo|alter", "admin slow dangerous operate"),
        ];
        for (name, categories) in cases {
            assert_eq!(of(name), categories, "{name}");
        }
    }
}
