//! Encodes values as Redis clients write them: text and bytes unchanged, and all else as JSON.
//! [`tombolo_node::encoding::plain`] chooses the form, and decodes it.

pub(crate) use tombolo_node::encoding::plain::{decode, is_verbatim};

use super::{EncodeError, EncodesAs, read_back};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::Deref;
use tombolo_node::encoding::error::{encode_error, read_back_error};
use tombolo_node::encoding::msgpack::read::{self, Item, Reader};
use tombolo_node::encoding::msgpack::{self, json};
use tombolo_node::encoding::plain::{Form, form};

/// Encodes a value of type `T`, which may be given in its borrowed form `B`. Fails if the value
/// would not [read back](read_back) as it was written.
pub(crate) fn encode<T, B>(value: &B) -> Result<Box<[u8]>, EncodeError>
where
    T: DeserializeOwned + EncodesAs<B>,
    B: Serialize + ?Sized,
{
    let bytes = encode_unchecked::<T, B>(value)?;
    read_back::check(value, || decode::<T>(&bytes))
        .map_err(|cause| read_back_error("value", cause))?;
    Ok(bytes)
}

/// Encodes a value for a lookup or a removal. These store nothing, so the value is not read back.
pub(crate) fn encode_unchecked<T: DeserializeOwned, B>(value: &B) -> Result<Box<[u8]>, EncodeError>
where
    B: Serialize + ?Sized,
{
    let bytes: Box<[u8]> = match form::<T>() {
        Form::Byte | Form::Json => {
            serde_json::to_vec(value).map_err(|cause| encode_error("value", cause))?.into()
        }
        Form::Text | Form::Bytes => {
            let packed = msgpack::encode(Vec::new(), value);
            let packed = packed.map_err(|cause| encode_error("value", cause))?;
            return match (Reader { rest: &packed }).item() {
                Some(Item::Text(bytes) | Item::Bytes(bytes)) => Ok(bytes.into()),
                _ => msgpack::decode(&packed).map_err(|cause| read_back_error("value", cause)),
            };
        }
    };
    let nulls = |json: &[u8]| json.windows(4).filter(|word| word == b"null").count();
    if let Some(packed) = (nulls(&bytes) > 0).then(|| packed(value)).flatten() {
        let exact = json::show(&packed, usize::MAX);
        if exact.is_some_and(|exact| nulls(exact.as_bytes()) < nulls(&bytes)) {
            return Err(read_back_error("value", "JSON has only finite numbers"));
        }
        let mut reader = Reader { rest: &packed };
        if std::iter::from_fn(|| reader.item()).any(|item| matches!(item, Item::Extension(..))) {
            return Err(read_back_error(
                "value",
                "JSON cannot distinguish `Some(None)` from `None`",
            ));
        }
    }
    Ok(bytes)
}

/// Returns the first of the `stored` elements that encodes the same value as `bytes`, or else
/// `bytes`. Equal values can have different bytes: a hash map may be in another order, and another
/// version of the application may have written other fields.
pub(crate) fn stored_like<T: Serialize + DeserializeOwned>(
    bytes: Box<[u8]>,
    mut stored: impl Iterator<Item: Deref<Target = [u8]>>,
) -> Box<[u8]> {
    let again = |it: &[u8]| packed(&decode::<T>(it).ok()?);
    let is_compound = form::<T>() == Form::Json && matches!(bytes.first(), Some(b'{' | b'['));
    let Some(wanted) = is_compound.then(|| again(&bytes)).flatten() else { return bytes };
    let is_same = |it: &[u8]| again(it).is_some_and(|it| read::is_same(&it, &wanted));
    stored.find(|it| it[..] == *bytes || is_same(it)).map_or(bytes, |it| (*it).into())
}

fn packed(value: &(impl Serialize + ?Sized)) -> Option<Vec<u8>> {
    msgpack::encode(Vec::new(), value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use serde_json::json;
    use std::fmt;

    fn is<T: Serialize + DeserializeOwned + PartialEq + fmt::Debug>(value: T, bytes: &[u8]) {
        assert_eq!(*encode::<T, T>(&value).unwrap(), *bytes, "{value:?}");
        assert_eq!(decode::<T>(bytes).unwrap(), value);
    }

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Name(String);

    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    struct Tree(Vec<Tree>);

    #[test]
    fn each_type_has_the_bytes_that_a_redis_client_would_write() {
        is("1".to_owned(), b"1");
        is(Name("ada".to_owned()), b"ada");
        is(vec![0_u8, 255], b"\0\xff");
        is(Vec::<u8>::new(), b"");
        is(7_u8, b"7");
        is(-1.5, b"-1.5");
        is(vec![1_u16], b"[1]");
        is(Tree(vec![Tree(vec![])]), b"[[]]");
        is(json!("1"), b"\"1\"");
        is(Some("a".to_owned()), b"\"a\"");
        assert!(encode::<f64, f64>(&f64::NAN).is_err());
        assert!(encode::<Option<f64>, _>(&Some(f64::INFINITY)).is_err());
        assert!(encode::<Vec<Option<Option<u8>>>, _>(&vec![None, Some(None::<u8>)]).is_err());
        is((None::<u8>, "null".to_owned()), br#"[null,"null"]"#);
        is(std::collections::HashSet::from([7_u8]), b"\x07");
        for float in (1..200).map(|number| f64::from(number).sqrt() / 7e5) {
            assert_eq!(decode::<f64>(&encode::<f64, _>(&float).unwrap()).unwrap(), float);
        }
        assert!(decode::<String>(b"\xff").is_err());
    }
}
