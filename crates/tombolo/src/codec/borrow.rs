//! Borrowed forms of keys and values.

use std::borrow::Cow;
use std::ffi::{CStr, CString};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

/// A type that encodes to the same bytes as its borrowed form `B`, such as `String` and `str`.
///
/// Table methods accept keys and values in any such form, as a `HashMap` does with
/// [`Borrow`](std::borrow::Borrow). `Borrow` itself does not suffice: an array borrows as a slice,
/// and the two may have different bytes, or different lengths.
///
/// ```compile_fail
/// # async fn insert(node: tombolo::Node) {
/// let tokens = node.open::<tombolo::Table<String, [u8; 4]>>("tokens").await.unwrap();
/// let token: &[u8] = &[1, 2, 3];
/// tokens.insert("ada", token).await.unwrap(); // not an array of four
/// # }
/// ```
///
/// Implement it for your own wrapper types if serde writes the same bytes for both forms:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct User(String);
///
/// impl tombolo::EncodesAs<str> for User {}
///
/// let ages = node.open::<tombolo::Table<User, u32>>("ages").await?;
/// ages.insert("ada", &36).await?;
/// assert_eq!(ages.get("ada")?, Some(36));
/// # Ok(())
/// # }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be given as `{B}`",
    note = "pass a reference to a `{Self}`"
)]
pub trait EncodesAs<B: ?Sized> {
    /// Returns `value` as a `B`, so that a write can compare a decoded copy with the original.
    ///
    /// With the default, `None`, a write in the form `B` only checks that its bytes decode.
    fn borrowed_form(_value: &Self) -> Option<&B> {
        None
    }
}

/// Implements [`EncodesAs`] for types that dereference to their borrowed form.
macro_rules! encodes_as {
    ($([$($generics:tt)*] $owned:ty => $borrowed:ty;)*) => {
        $(impl<$($generics)*> EncodesAs<$borrowed> for $owned {
            fn borrowed_form(value: &Self) -> Option<&$borrowed> {
                Some(value)
            }
        })*
    };
}

encodes_as! {
    [T: ?Sized] T => T;
    [] String => str;
    [] CString => CStr;
    [] PathBuf => Path;
    [T] Vec<T> => [T];
    [T: ?Sized] Box<T> => T;
    [T: ?Sized] Rc<T> => T;
    [T: ?Sized] Arc<T> => T;
    [B: ToOwned + ?Sized] Cow<'_, B> => B;
}
