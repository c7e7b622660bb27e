//! Stands in for the crates that porcupine-rs names but does not use.
