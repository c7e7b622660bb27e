//! Errors of the decoders.

/// A frame that cannot be decoded. No part of it was applied. The link should be closed, because
/// its two ends do not agree on the format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot read a frame ({frame}): {field}: {problem}")]
pub struct DecodeError {
    /// Kind of the frame, as it is called in the documentation.
    pub frame: &'static str,
    /// The field with the error.
    pub field: &'static str,
    /// The problem with the field.
    pub problem: DecodeProblem,
}

/// An error in a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeProblem {
    /// The frame ends inside the field.
    #[error("the frame ends too early")]
    Truncated,
    /// The field announces more items than the rest of the frame can contain.
    #[error("it announces {count} items, more than the rest of the frame can hold")]
    Count {
        /// Announced number of items.
        count: u64,
    },
    /// A variable-length number that exceeds 64 bits, or is not in its shortest form.
    #[error("it is not a number of at most 64 bits in its shortest form")]
    Varint,
    /// A value that the protocol does not define for this field.
    #[error("the value {0} is unknown")]
    Unknown(u64),
    /// A sequence number or start time that is implausibly large.
    #[error("{0} is larger than any value that a node can have reached")]
    Implausible(u64),
    /// A string that is not UTF-8.
    #[error("it is not UTF-8")]
    Utf8,
    /// A name or address that could move a terminal's cursor, or forge a line of a log.
    #[error("it has control characters")]
    Control,
    /// An invalid table name.
    #[error("it cannot be the name of a table")]
    TableName,
    /// A string above the length limit.
    #[error("it has {length} bytes, more than the {limit} allowed")]
    Length {
        /// Length of the string.
        length: usize,
        /// Maximum length in bytes.
        limit: usize,
    },
    /// A list with too many items.
    #[error("it has {count} items, more than the {limit} allowed")]
    TooManyItems {
        /// Number of items.
        count: usize,
        /// Maximum number of items.
        limit: usize,
    },
    /// A policy whose text would not parse to the same policy.
    #[error("a name in it is empty, or has a character that is not allowed in a policy")]
    Policy,
    /// An invalid compressed set.
    #[error("it is not a well-formed set")]
    Set,
    /// Items that are not in ascending order.
    #[error("its items are not in ascending order")]
    Order,
    /// A field that a shorter encoding of the same content would not have.
    #[error("it is not in its shortest form")]
    Redundant,
    /// A frame of ops whose records take more memory than the receiver allows.
    #[error("they take at least {size} bytes, more than the receiver allows")]
    Expands {
        /// Size of the records up to the one that exceeds the limit.
        size: usize,
    },
    /// Surplus bytes after the last field, with their count.
    #[error("{0} bytes are left over")]
    Trailing(usize),
}
