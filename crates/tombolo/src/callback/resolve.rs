//! Functions of the program that settle conflicts: resolvers, and functions that find the version
//! of a value.

use crate::callback::tasks::Tasks;
use crate::codec::Codec;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tombolo_data::Interpreter;

pub use crate::codec::field::Scalar as Version;
pub use tombolo_store::{Resolution, Resolver, Sibling};

/// Returns the version of a value, or `None` if it has none.
pub(crate) type Versioner = Arc<dyn Fn(&[u8]) -> Option<Version> + Send + Sync>;

/// Creates the resolver of a table. A resolver of typed values needs the table's codec.
pub(crate) type ResolverFor = Box<dyn Fn(&Codec) -> Arc<dyn Resolver> + Send + Sync>;

/// The functions that the program registered, by name.
#[derive(Default)]
pub(crate) struct Functions {
    /// Running calls of these functions, and their faults.
    pub(crate) tasks: Arc<Tasks>,
    resolvers: RwLock<BTreeMap<String, ResolverFor>>,
    versioners: RwLock<BTreeMap<String, Versioner>>,
    interpreter: RwLock<Option<Arc<dyn Interpreter>>>,
}

impl Functions {
    pub(crate) fn add_resolver(&self, name: &str, resolver: ResolverFor) {
        self.resolvers.write().insert(name.to_owned(), resolver);
    }

    pub(crate) fn add_versioner(&self, name: &str, versioner: Versioner) {
        self.versioners.write().insert(name.to_owned(), versioner);
    }

    pub(crate) fn resolver(&self, name: &str, table: &Codec) -> Option<Arc<dyn Resolver>> {
        self.resolvers.read().get(name).map(|make| make(table))
    }

    pub(crate) fn set_interpreter(&self, interpreter: Arc<dyn Interpreter>) {
        *self.interpreter.write() = Some(interpreter);
    }

    pub(crate) fn interpreter(&self) -> Option<Arc<dyn Interpreter>> {
        self.interpreter.read().clone()
    }

    /// The names of all resolvers and version functions.
    pub(crate) fn names(&self) -> Vec<String> {
        self.resolvers.read().keys().chain(self.versioners.read().keys()).cloned().collect()
    }

    pub(crate) fn versioner(&self, name: &str) -> Option<Versioner> {
        self.versioners.read().get(name).cloned()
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
