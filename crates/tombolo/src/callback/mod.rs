//! Functions of the program that the node calls: hooks, resolvers and version functions.

pub(crate) mod events;
pub(crate) mod guard;
pub(crate) mod policy;
pub(crate) mod resolve;
pub(crate) mod tasks;
mod trouble;
