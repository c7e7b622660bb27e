//! Functions of the program that settle conflicts: resolvers, and functions that find the version
//! of a value.

use crate::callback::tasks::Tasks;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tombolo_data::Interpreter;

pub use crate::codec::field::Scalar as Version;
pub use tombolo_store::{Resolution, Resolver, Sibling};

/// Returns the version of a value, or `None` if it has none.
pub(crate) type Versioner = Arc<dyn Fn(&[u8]) -> Option<Version> + Send + Sync>;

/// The name of a function, and the table whose definition has brought it.
type Name = (String, Option<String>);

/// Returns the table's own function of that name, or else the one for all tables.
fn find<F: Clone>(all: &RwLock<BTreeMap<Name, F>>, name: &str, table: &str) -> Option<F> {
    let all = all.read();
    let get = |table: Option<&str>| all.get(&(name.to_owned(), table.map(str::to_owned)));
    get(Some(table)).or_else(|| get(None)).cloned()
}

/// The functions that the program registered, by name.
#[derive(Default)]
pub(crate) struct Functions {
    /// Running calls of these functions, and their faults.
    pub(crate) tasks: Arc<Tasks>,
    resolvers: RwLock<BTreeMap<Name, Arc<dyn Resolver>>>,
    versioners: RwLock<BTreeMap<Name, Versioner>>,
    interpreter: RwLock<Option<Arc<dyn Interpreter>>>,
}

impl Functions {
    pub(crate) fn add_resolver(&self, name: &str, table: Option<&str>, it: Arc<dyn Resolver>) {
        self.resolvers.write().insert((name.to_owned(), table.map(str::to_owned)), it);
    }

    pub(crate) fn add_versioner(&self, name: &str, table: &str, versioner: Versioner) {
        self.versioners.write().insert((name.to_owned(), Some(table.to_owned())), versioner);
    }

    pub(crate) fn resolver(&self, name: &str, table: &str) -> Option<Arc<dyn Resolver>> {
        find(&self.resolvers, name, table)
    }

    pub(crate) fn set_interpreter(&self, interpreter: Arc<dyn Interpreter>) {
        *self.interpreter.write() = Some(interpreter);
    }

    pub(crate) fn interpreter(&self) -> Option<Arc<dyn Interpreter>> {
        self.interpreter.read().clone()
    }

    /// The names of all resolvers.
    pub(crate) fn names(&self) -> Vec<String> {
        self.resolvers.read().keys().map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn versioner(&self, name: &str, table: &str) -> Option<Versioner> {
        find(&self.versioners, name, table)
    }
}

/// Runs a function of the program. Catches a panic, and returns it as text.
pub(crate) fn guarded<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    // Unwind safety: the panic can leave only the user program's own state inconsistent.
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        // `panic!` with a literal carries a `&str`, and with arguments a `String`.
        let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
    })
}
