//! Fields inside of values. The policies `last_version` and `last_modified` compare them to find
//! the later version.
//!
//! The conflict policies `last_version(FIELD)` and `last_modified` compare one field of two values.
//! A [`Path`] locates the field, [`Path::find`] reads it, and [`Scalar`] is its value, with an
//! order that is the same on every node. A missing field is `None`, which Rust orders before every
//! `Some`: a value without the field is the oldest version of all.

mod json;
mod msgpack;
mod scalar;
#[cfg(test)]
mod tests;

pub use scalar::{Number, Scalar, Timestamp};

/// Largest number of steps in a path. Each step may read the value once more, so this bounds the
/// cost of one comparison.
const MAX_STEPS: usize = 64;

/// Location of a field in a value, and the format of the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Path {
    format: Format,
    steps: Vec<Step>,
}

/// Formats that a path reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    /// JSON, or MessagePack if the value starts with a MessagePack map or array.
    Json,
    MessagePack,
}

/// One step of a path: to an entry of an object, or to an element of an array.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Step {
    name: String,
    /// The integer for which `name` is the decimal text: an index, or an integer key.
    integer: Option<i128>,
}

/// Error for a text that is not the path of a field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PathError {
    /// The text starts with neither `/` nor `msgpack:/`.
    #[error(
        "{0:?} is not a valid field path: write /a/b for a field of JSON or MessagePack values, \
         or msgpack:/a/b for MessagePack values only"
    )]
    Form(String),
    /// A `~` is not part of `~0` or `~1`.
    #[error("the path {0:?} has a ~ that is not followed by 0 or 1: write ~0 for ~ and ~1 for /")]
    Escape(String),
    /// The path has too many steps.
    #[error("the path {0:?} has more than {MAX_STEPS} segments")]
    Steps(String),
}

impl Path {
    /// Parses a path. `/a/b/0` is a JSON pointer (RFC 6901) into a value of JSON or MessagePack;
    /// `msgpack:/a/b` is the same pointer into a value of MessagePack only.
    ///
    /// # Errors
    ///
    /// Fails if `text` is not a path, has a `~` that is not part of `~0` or `~1`, or has more than
    /// 64 steps.
    pub(crate) fn parse(text: &str) -> Result<Path, PathError> {
        let (format, pointer) = match text.strip_prefix("msgpack:") {
            Some(pointer) => (Format::MessagePack, pointer),
            None => (Format::Json, text),
        };
        let Some(names) = pointer.strip_prefix('/') else {
            return Err(PathError::Form(text.to_owned()));
        };
        // Policies follow the path at every read of siblings, so it must be short.
        if names.split('/').nth(MAX_STEPS).is_some() {
            return Err(PathError::Steps(text.to_owned()));
        }
        match names.split('/').map(Step::parse).collect() {
            Some(steps) => Ok(Path { format, steps }),
            None => Err(PathError::Escape(text.to_owned())),
        }
    }

    /// Reads the field of `value`.
    ///
    /// Returns `None` if the value is in neither format, or if the field is missing, null,
    /// an object, an array, or of a type without an order (see [`Scalar`]). If an object has
    /// several entries of one name, the last one counts. Apart from the result, memory is needed
    /// only for one key and one byte for each level of nesting, whatever lengths the value claims.
    pub(crate) fn find(&self, value: &[u8]) -> Option<Scalar> {
        // JSON begins with an ASCII character; a MessagePack map or array begins with a higher
        // byte.
        let is_ascii = value.first().is_none_or(u8::is_ascii);
        match self.format {
            Format::Json if is_ascii => json::find_in_json(value, &self.steps),
            _ => msgpack::find_in_msgpack(value, &self.steps),
        }
    }
}

impl Step {
    /// Parses one step of a pointer. `None` if a `~` is not part of `~0` or `~1`.
    fn parse(text: &str) -> Option<Step> {
        if !text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1'])) {
            return None;
        }
        // In this order, or `~01` would become a slash.
        let name = text.replace("~1", "/").replace("~0", "~");
        // Only the canonical text of an integer counts as one: `01`, `+1` and `-0` are mere names.
        let integer = name.parse().ok().filter(|integer: &i128| integer.to_string() == name);
        Some(Step { name, integer })
    }
}
