//! The parts of the engine. Each owns its fields, and gets the other parts that it needs as
//! arguments. None knows the engine.
//!
//! `ARCHITECTURE.md` lists them in their order. A part may only use those before it.

pub(crate) mod admission;
pub(crate) mod callbacks;
pub(crate) mod discovery;
pub(crate) mod driver;
pub(crate) mod life;
pub(crate) mod links;
pub(crate) mod membership;
pub(crate) mod tables;
pub(crate) mod upgrade;
