//! The libraries of functions of the cluster, in a replicated table.
//!
//! A record begins with the names of the library's functions, so a function can be found without
//! running the library.

use tombolo::raw::RawTable;
use tombolo::{Node, Receipt};
use tombolo_redis::lua::{Library, LibraryFunction};
use tombolo_redis::protocol::{Commands, Failure, each_command};

use crate::resp::failure;
use crate::resp::own_tables::own_table;

/// Table of the libraries, by their names.
const LIBRARIES: &str = "tombolo:functions";

/// A library with its source.
pub(crate) struct Loaded {
    pub(crate) library: Library,
    pub(crate) source: Vec<u8>,
}

impl Loaded {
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

    fn parse(name: &[u8], record: &[u8]) -> Loaded {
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
        Loaded { library: Library { name: text(name), functions }, source }
    }

    pub(crate) fn function(&self, name: &str) -> Option<&LibraryFunction> {
        self.library.functions.iter().find(|function| function.name.eq_ignore_ascii_case(name))
    }
}

/// Returns the source of a library, and true if `function` only reads. `None` if the library does
/// not have the function.
fn source_with(record: &[u8], function: &[u8]) -> Option<(Vec<u8>, bool)> {
    let mut only_reads = None;
    let mut source = None;
    let Ok(()) = each_command::<std::convert::Infallible>(record, |words| {
        // One line holds the source. Each other line holds a function's name and its flags.
        match words.get(1) {
            Some(flags) if words.at(0).eq_ignore_ascii_case(function) => {
                only_reads = Some(flags.split(|byte| *byte == b',').any(|it| it == b"no-writes"));
            }
            Some(_) => {}
            None => source = only_reads.map(|only_reads| (words.at(0).to_vec(), only_reads)),
        }
        Ok(())
    });
    source
}

/// The libraries, as a node knows them.
pub(crate) struct Libraries<'n>(pub(crate) &'n Node);

impl Libraries<'_> {
    /// Returns all libraries, sorted by name.
    pub(crate) fn all(&self) -> Vec<Loaded> {
        let mut found = Vec::new();
        if let Some(table) = self.0.raw_table(LIBRARIES) {
            table.for_each(|name, record| found.push(Loaded::parse(name, record.value)));
        }
        found.sort_by(|one, other| one.library.name.cmp(&other.library.name));
        found
    }

    /// Returns the source of the library that has a function, and true if the function only reads.
    pub(super) fn with_function(&self, function: &[u8]) -> Option<(Vec<u8>, bool)> {
        let mut found = None;
        self.0.raw_table(LIBRARIES)?.for_each(|_, record| {
            found = found.take().or_else(|| source_with(record.value, function));
        });
        found
    }

    /// Numbers of libraries and of functions.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let libraries = self.all();
        (libraries.len(), libraries.iter().map(|it| it.library.functions.len()).sum())
    }

    /// Opens the table of the libraries, or creates it.
    pub(crate) async fn table(&self) -> Result<RawTable, Failure> {
        own_table(self.0, LIBRARIES).await
    }

    /// Deletes libraries and writes others in one batch, so that no node ever sees a function
    /// duplicated or missing.
    pub(crate) fn replace(
        table: &RawTable,
        gone: &[String],
        new: &[Loaded],
    ) -> Result<Option<Receipt>, Failure> {
        let mut batch =
            gone.iter().fold(table.batch(), |batch, name| batch.delete(name.as_bytes()));
        for loaded in new {
            batch = batch.put(loaded.library.name.as_bytes(), &loaded.to_bytes(), None);
        }
        batch.write().map_err(failure::of_write)
    }
}
