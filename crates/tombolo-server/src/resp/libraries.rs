//! The libraries of `FUNCTION LOAD`, which all nodes share through an internal table.
//!
//! Each library is one record under its name. The record lists the library's functions before its
//! source, so `FCALL f` can find the library of `f` without running any Lua. [`Libraries`] caches
//! the parsed records, and reads them again whenever the table's *fingerprint*, a checksum of its
//! content, has changed.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

use tombolo_node::{Node, RawTable, Receipt};
use tombolo_redis::lua::{Library, LibraryFunction, sha1_of};
use tombolo_redis::protocol::{Commands, Failure, each_command};
use tombolo_redis::spec::CommandResult;

use super::failure;
use super::internal_tables::{check_synced, internal_table, script_memory_limit};
use crate::lock::lock;

/// The internal table of the libraries. Its keys are their names.
pub(crate) const LIBRARIES: &str = "tombolo:functions";

/// Maximum number of libraries in a cluster.
const MAX_LIBRARIES: usize = 1_000;
/// Maximum size of all libraries, in bytes. Every node parses them after each change.
const MAX_LIBRARY_BYTES: usize = 8 << 20;
/// Memory of a function beside its name and description, in bytes.
const FUNCTION_OVERHEAD: usize = 256;

/// A library with its source.
pub(crate) struct LoadedLibrary {
    pub(crate) library: Library,
    pub(crate) source: Vec<u8>,
    /// The SHA1 of the source, in hexadecimal digits.
    pub(crate) sha1: String,
    /// The checksum of the libraries' table when this library was read. Loading a library again
    /// changes the checksum, so the library gets a new version, and starts with fresh Lua
    /// variables.
    pub(crate) version: u64,
}

impl LoadedLibrary {
    pub(crate) fn new(library: Library, source: Vec<u8>) -> LoadedLibrary {
        LoadedLibrary { library, sha1: sha1_of(&source), source, version: 0 }
    }

    fn size(&self) -> usize {
        let size = |it: &LibraryFunction| {
            FUNCTION_OVERHEAD + it.name.len() + it.description.as_ref().map_or(0, String::len)
        };
        self.source.len() + self.library.functions.iter().map(size).sum::<usize>()
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut record = Commands::default();
        for LibraryFunction { name, description, flags } in &self.library.functions {
            let flags = flags.join(",");
            let args = [Some(name), Some(&flags), description.as_ref()];
            record.push(args.into_iter().flatten().map(|word| word.as_bytes()));
        }
        record.push([&self.source[..]]);
        record.into_bytes()
    }

    pub(crate) fn parse(name: &[u8], record: &[u8]) -> LoadedLibrary {
        let mut functions = Vec::new();
        let mut source = Vec::new();
        let text = |word: &[u8]| String::from_utf8_lossy(word).into_owned();
        let Ok(()) = each_command::<std::convert::Infallible>(record, |args| {
            // The record is a list of RESP arrays. The source is the only array with one element,
            // and each other array describes a function.
            let Some(flags) = args.get(1) else {
                source = args.at(0).to_vec();
                return Ok(());
            };
            let flags = text(flags);
            functions.push(LibraryFunction {
                name: text(args.at(0)),
                description: args.get(2).map(text),
                flags: flags
                    .split(',')
                    .filter(|flag| !flag.is_empty())
                    .map(str::to_owned)
                    .collect(),
            });
            Ok(())
        });
        LoadedLibrary::new(Library { name: text(name), functions }, source)
    }
}

/// Reads one library from the table, without a lock.
pub(crate) fn read(node: &Node, name: &[u8]) -> Option<LoadedLibrary> {
    Some(LoadedLibrary::parse(name, &node.raw_table(LIBRARIES)?.get(name)?))
}

/// This node's cached view of the libraries.
pub(crate) struct Libraries {
    node: Node,
    cache: Mutex<LibraryCache>,
}

impl Libraries {
    pub(crate) fn new(node: Node) -> Libraries {
        Libraries { node, cache: Mutex::default() }
    }

    /// Returns the libraries, after reading them again if their table has changed.
    fn cache(&self) -> MutexGuard<'_, LibraryCache> {
        let table = self.node.raw_table(LIBRARIES);
        let mut cache = lock(&self.cache);
        let fingerprint = table.as_ref().map_or(0, RawTable::fingerprint);
        if fingerprint == cache.fingerprint {
            return cache;
        }
        let mut all = Vec::new();
        if let Some(table) = table {
            table.for_each(|name, record| {
                all.push(Arc::new(LoadedLibrary {
                    version: fingerprint,
                    ..LoadedLibrary::parse(name, record.value)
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
        *cache = LibraryCache { fingerprint, all, functions };
        cache
    }

    /// Fails with `LOADING` while this node may not have received all libraries from its cluster.
    pub(crate) fn check_synced(&self) -> CommandResult {
        check_synced(&self.node, LIBRARIES)
    }

    /// Returns all libraries, sorted by name. Fails as [`Libraries::check_synced`] does.
    pub(crate) fn all(&self) -> Result<Vec<Arc<LoadedLibrary>>, Failure> {
        self.check_synced()?;
        Ok(self.cache().all.clone())
    }

    /// Returns the library that has `function`, and whether the function only reads.
    pub(crate) fn with_function(&self, function: &[u8]) -> Option<(Arc<LoadedLibrary>, bool)> {
        self.cache().functions.get(&function.to_ascii_lowercase()).cloned()
    }

    /// Numbers of libraries and of functions.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let cache = self.cache();
        (cache.all.len(), cache.functions.len())
    }

    /// Opens the table of the libraries, or creates it.
    pub(crate) async fn table(&self) -> Result<RawTable, Failure> {
        internal_table(&self.node, LIBRARIES).await
    }

    /// Checks that these libraries together stay within the limits, and share no function name.
    pub(crate) fn check<'l>(&self, all: impl Iterator<Item = &'l LoadedLibrary>) -> CommandResult {
        let max_bytes = script_memory_limit(&self.node).min(MAX_LIBRARY_BYTES);
        let mut names = HashSet::new();
        let mut bytes = 0;
        for (earlier, loaded) in all.enumerate() {
            bytes += loaded.size();
            if earlier == MAX_LIBRARIES || bytes > max_bytes {
                return Err(Failure::Other(format!(
                    "OOM the cluster stores at most {MAX_LIBRARIES} libraries with {max_bytes} \
                     bytes in total; delete unused libraries with FUNCTION DELETE"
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
        new: &[LoadedLibrary],
    ) -> Result<Option<Receipt>, Failure> {
        let mut batch =
            gone.iter().fold(table.batch(), |batch, name| batch.remove(name.as_bytes()));
        for loaded in new {
            batch = batch.insert(loaded.library.name.as_bytes(), &loaded.to_bytes(), None);
        }
        batch.write().map_err(failure::of_write)
    }
}

/// The parsed content of the libraries' table, from the time when its checksum was `fingerprint`.
#[derive(Default)]
struct LibraryCache {
    fingerprint: u64,
    /// The libraries, sorted by name.
    all: Vec<Arc<LoadedLibrary>>,
    /// For each function name in lower case: its library, and whether the function only reads.
    functions: HashMap<Vec<u8>, (Arc<LoadedLibrary>, bool)>,
}
