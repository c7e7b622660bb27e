//! The libraries of functions of the cluster, in a replicated table.
//!
//! A record begins with the names of the library's functions, so a function can be found without
//! running the library.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

use tombolo_node::{Node, RawTable, Receipt};
use tombolo_redis::lua::{Library, LibraryFunction, sha1_of};
use tombolo_redis::protocol::{Commands, Failure, each_command};
use tombolo_redis::spec::Done;

use crate::lock::lock;
use crate::resp::failure;
use crate::resp::own_tables::{check_filled, own_table, room};

/// Table of the libraries, by their names.
pub(crate) const LIBRARIES: &str = "tombolo:functions";

/// Maximum number of libraries in a cluster.
const MOST: usize = 1_000;
/// Maximum size of all libraries, in bytes. Every node parses them after each change.
const MOST_BYTES: usize = 8 << 20;
/// Memory of a function beside its name and description, in bytes.
const OVERHEAD: usize = 256;

/// A library with its source.
pub(crate) struct Loaded {
    pub(crate) library: Library,
    pub(crate) source: Vec<u8>,
    /// The SHA1 of the source, in hexadecimal digits.
    pub(crate) sha1: String,
    /// The fingerprint of the table when the library was read. So one that is loaded again begins
    /// with fresh variables.
    pub(crate) version: u64,
}

/// Reads one library from the table, without a lock.
pub(crate) fn read(node: &Node, name: &[u8]) -> Option<Loaded> {
    Some(Loaded::parse(name, &node.raw_table(LIBRARIES)?.get(name)?))
}

impl Loaded {
    pub(crate) fn new(library: Library, source: Vec<u8>) -> Loaded {
        Loaded { library, sha1: sha1_of(&source), source, version: 0 }
    }

    fn size(&self) -> usize {
        let size = |it: &LibraryFunction| {
            OVERHEAD + it.name.len() + it.description.as_ref().map_or(0, String::len)
        };
        self.source.len() + self.library.functions.iter().map(size).sum::<usize>()
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut record = Commands::default();
        for LibraryFunction { name, description, flags } in &self.library.functions {
            let flags = flags.join(",");
            let words = [Some(name), Some(&flags), description.as_ref()];
            record.push(words.into_iter().flatten().map(|word| word.as_bytes()));
        }
        record.push([&self.source[..]]);
        record.into_bytes()
    }

    pub(crate) fn parse(name: &[u8], record: &[u8]) -> Loaded {
        let mut functions = Vec::new();
        let mut source = Vec::new();
        let text = |word: &[u8]| String::from_utf8_lossy(word).into_owned();
        let Ok(()) = each_command::<std::convert::Infallible>(record, |words| {
            // In the record, the source is the only command with one word. All others describe a
            // function.
            let Some(flags) = words.get(1) else {
                source = words.at(0).to_vec();
                return Ok(());
            };
            let flags = text(flags);
            functions.push(LibraryFunction {
                name: text(words.at(0)),
                description: words.get(2).map(text),
                flags: flags
                    .split(',')
                    .filter(|flag| !flag.is_empty())
                    .map(str::to_owned)
                    .collect(),
            });
            Ok(())
        });
        Loaded::new(Library { name: text(name), functions }, source)
    }
}

/// The libraries, as a node knows them.
pub(crate) struct Libraries {
    node: Node,
    known: Mutex<Known>,
}

/// Content of the table when it was read last.
#[derive(Default)]
struct Known {
    fingerprint: u64,
    /// The libraries, sorted by name.
    all: Vec<Arc<Loaded>>,
    /// The library of each function, by its name in lower case, and true if it only reads.
    functions: HashMap<Vec<u8>, (Arc<Loaded>, bool)>,
}

impl Libraries {
    pub(crate) fn new(node: Node) -> Libraries {
        Libraries { node, known: Mutex::default() }
    }

    /// Returns the libraries, after reading them again if their table has changed.
    fn known(&self) -> MutexGuard<'_, Known> {
        let table = self.node.raw_table(LIBRARIES);
        let mut known = lock(&self.known);
        let fingerprint = table.as_ref().map_or(0, RawTable::fingerprint);
        if fingerprint == known.fingerprint {
            return known;
        }
        let mut all = Vec::new();
        if let Some(table) = table {
            table.for_each(|name, record| {
                all.push(Arc::new(Loaded {
                    version: fingerprint,
                    ..Loaded::parse(name, record.value)
                }));
            });
        }
        all.sort_by(|one, other| one.library.name.cmp(&other.library.name));
        let mut functions = HashMap::new();
        for loaded in &all {
            for LibraryFunction { name, flags, .. } in &loaded.library.functions {
                let only_reads = flags.iter().any(|flag| flag == "no-writes");
                functions
                    .insert(name.to_ascii_lowercase().into(), (Arc::clone(loaded), only_reads));
            }
        }
        *known = Known { fingerprint, all, functions };
        known
    }

    /// Fails while this node may lack libraries of its cluster.
    pub(crate) fn check_filled(&self) -> Done {
        check_filled(&self.node, LIBRARIES)
    }

    /// Returns all libraries, sorted by name. Fails as [`Libraries::check_filled`].
    pub(crate) fn all(&self) -> Result<Vec<Arc<Loaded>>, Failure> {
        self.check_filled()?;
        Ok(self.known().all.clone())
    }

    /// Returns the library that has a function, and true if the function only reads.
    pub(crate) fn with_function(&self, function: &[u8]) -> Option<(Arc<Loaded>, bool)> {
        self.known().functions.get(&function.to_ascii_lowercase()).cloned()
    }

    /// Numbers of libraries and of functions.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let known = self.known();
        (known.all.len(), known.functions.len())
    }

    /// Opens the table of the libraries, or creates it.
    pub(crate) async fn table(&self) -> Result<RawTable, Failure> {
        own_table(&self.node, LIBRARIES).await
    }

    /// Checks that the nodes can keep these libraries together.
    pub(crate) fn check<'l>(&self, all: impl Iterator<Item = &'l Loaded>) -> Done {
        let room = room(&self.node).min(MOST_BYTES);
        let mut names = HashSet::new();
        let mut bytes = 0;
        for (earlier, loaded) in all.enumerate() {
            bytes += loaded.size();
            if earlier == MOST || bytes > room {
                return Err(Failure::Other(format!(
                    "OOM the cluster stores at most {MOST} libraries with {room} bytes in total; \
                     delete unused libraries with FUNCTION DELETE"
                )));
            }
            let mut functions = loaded.library.functions.iter().map(|function| &function.name);
            if let Some(name) = functions.find(|name| !names.insert(name.to_ascii_lowercase())) {
                return Err(Failure::Other(format!("ERR Function {name} already exists")));
            }
        }
        Ok(())
    }

    /// Deletes libraries and writes others in one batch, so that no node ever sees a function
    /// duplicated or missing.
    pub(crate) fn replace(
        table: &RawTable,
        gone: &[String],
        new: &[Loaded],
    ) -> Result<Option<Receipt>, Failure> {
        let mut batch =
            gone.iter().fold(table.batch(), |batch, name| batch.remove(name.as_bytes()));
        for loaded in new {
            batch = batch.insert(loaded.library.name.as_bytes(), &loaded.to_bytes(), None);
        }
        batch.write().map_err(failure::of_write)
    }
}
