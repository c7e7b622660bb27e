//! The values that a policy reads from the field of a record, and their order.
//!
//! Suppose that a table has the policy `last_version(/rev)`, and that the two sides of a partition
//! wrote `{"rev": 7}` and `{"rev": 7.5}` under one key. Every node must keep the same record,
//! although the fields have different types. So each field becomes a [`Scalar`].
//!
//! Invariant: the order of scalars is total, and depends on nothing but their values.

use std::cmp::Ordering;

/// A value that can be compared to find the newer of two conflicting records, such as a revision
/// number or a timestamp.
///
/// The order is total, and is the same on every node. Values of different variants sort in the
/// order in which the variants are listed here: a boolean before every number, a number before
/// every timestamp, and so on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scalar {
    /// A boolean; false sorts before true.
    Bool(bool),
    /// A number, ordered by its value.
    Number(Number),
    /// A MessagePack timestamp, in chronological order.
    Timestamp(Timestamp),
    /// A string, ordered by its UTF-8 bytes. RFC 3339 times sort chronologically if all of them are
    /// in UTC, written with `Z`, and have the same number of fractional digits.
    String(String),
    /// A MessagePack byte string, ordered by its bytes.
    Bytes(Vec<u8>),
}

/// A number. Integers and floats compare by their exact values: 1 and 1.0 are equal, and 2^53 + 1
/// is greater than the float 2^53, to which a cast would round it. -0.0 equals 0. All NaNs are
/// equal and come before every other number.
#[derive(Clone, Copy, Debug)]
pub enum Number {
    /// An integer. 128 bits hold both the signed and the unsigned 64-bit integers of the formats.
    Integer(i128),
    /// A floating-point number.
    Float(f64),
}

/// A point in time: seconds since 1970 in UTC, negative before that, and nanoseconds added to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp {
    /// Seconds since 1970 in UTC.
    pub seconds: i64,
    /// Nanoseconds within the second, less than 1,000,000,000.
    pub nanos: u32,
}

impl Scalar {
    /// Formats the result of [`Scalar::to_bytes`] for display. Returns `None` for any other bytes.
    pub(crate) fn show_bytes(encoded: &[u8]) -> Option<String> {
        let (tag, bytes) = encoded.split_first()?;
        Some(match tag {
            1 => (bytes == [1]).to_string(),
            2 => i128::from_be_bytes(bytes.try_into().ok()?).to_string(),
            3 => f64::from_be_bytes(bytes.try_into().ok()?).to_string(),
            4 => {
                let (seconds, nanos) = bytes.split_first_chunk()?;
                let nanos = u32::from_be_bytes(nanos.try_into().ok()?);
                format!("{}.{nanos:09}", i64::from_be_bytes(*seconds))
            }
            5 => String::from_utf8_lossy(bytes).into_owned(),
            6 => bytes.escape_ascii().to_string(),
            _ => return None,
        })
    }

    /// Returns bytes that are equal for equal values, and different for different ones.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        // The tags keep values of different kinds apart. They are part of the stored keys of a bag,
        // so they must not change.
        let tagged = |tag: u8, bytes: &[u8]| [&[tag], bytes].concat();
        match self {
            Scalar::Bool(truth) => tagged(1, &[u8::from(*truth)]),
            // 1 and 1.0 are equal, so a float without a fraction takes the bytes of the integer.
            Scalar::Number(number) => match number.as_integer() {
                Some(integer) => tagged(2, &integer.to_be_bytes()),
                None => tagged(3, &number.as_float().to_bits().to_be_bytes()),
            },
            Scalar::Timestamp(at) => {
                tagged(4, &[&at.seconds.to_be_bytes()[..], &at.nanos.to_be_bytes()].concat())
            }
            Scalar::String(text) => tagged(5, text.as_bytes()),
            Scalar::Bytes(bytes) => tagged(6, bytes),
        }
    }
}

impl Number {
    /// Returns the number as an integer, if it has no fraction and 128 bits hold it.
    fn as_integer(self) -> Option<i128> {
        match self {
            Number::Integer(integer) => Some(integer),
            Number::Float(float) => {
                // The cast saturates and turns NaN into 0. The comparison detects both cases.
                let integer = float as i128;
                (Number::Integer(integer) == self).then_some(integer)
            }
        }
    }

    /// Returns the number as a float, with the same bits for every NaN.
    fn as_float(self) -> f64 {
        match self {
            Number::Integer(integer) => integer as f64,
            Number::Float(float) if float.is_nan() => f64::NAN,
            Number::Float(float) => float,
        }
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Number) -> Ordering {
        match (*self, *other) {
            (Number::Integer(a), Number::Integer(b)) => a.cmp(&b),
            (Number::Integer(a), Number::Float(b)) => compare_mixed(a, b),
            (Number::Float(a), Number::Integer(b)) => compare_mixed(b, a).reverse(),
            // Only NaNs are not comparable. They equal each other, and are less than every number.
            (Number::Float(a), Number::Float(b)) => {
                a.partial_cmp(&b).unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()))
            }
        }
    }
}

/// Compares an integer with a float by their exact values.
fn compare_mixed(integer: i128, float: f64) -> Ordering {
    // 2^127, the first float above every integer. Its negative is the least integer itself.
    const LIMIT: f64 = 170_141_183_460_469_231_731_687_303_715_884_105_728.0;
    if float.is_nan() || float < -LIMIT {
        return Ordering::Greater;
    }
    if float >= LIMIT {
        return Ordering::Less;
    }
    // Exact: within the limits, the integral part of a float fits an `i128`.
    let truncated = float.trunc();
    let fraction = truncated.partial_cmp(&float).expect("neither is NaN");
    integer.cmp(&(truncated as i128)).then(fraction)
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Number) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Number) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Number {}

/// Conversions from the types that an application's version function may return.
macro_rules! scalar_from {
    ($($type:ty: $value:ident => $scalar:expr),+ $(,)?) => {
        $(impl From<$type> for Scalar {
            fn from($value: $type) -> Scalar {
                $scalar
            }
        })+
    };
}

scalar_from! {
    bool: value => Scalar::Bool(value),
    u32: value => Scalar::Number(Number::Integer(value.into())),
    i64: value => Scalar::Number(Number::Integer(value.into())),
    u64: value => Scalar::Number(Number::Integer(value.into())),
    f64: value => Scalar::Number(Number::Float(value)),
    &str: value => Scalar::String(value.to_owned()),
    String: value => Scalar::String(value),
    Vec<u8>: value => Scalar::Bytes(value),
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// 2^53, the first integer whose successor is no float.
    const EXACT: i64 = 9_007_199_254_740_992;

    fn number() -> impl Strategy<Value = Number> {
        prop_oneof![
            any::<i64>().prop_map(|value| Number::Integer(value.into())),
            any::<i128>().prop_map(Number::Integer),
            any::<f64>().prop_map(Number::Float),
            Just(Number::Float(f64::NAN)),
            Just(Number::Float(-0.0)),
            (-4i8..4).prop_map(|value| Number::Integer(value.into())),
            (-8i8..8).prop_map(|value| Number::Float(f64::from(value) / 2.0)),
            (EXACT - 4..EXACT + 4).prop_map(|value| Number::Integer(value.into())),
            (EXACT - 4..EXACT + 4).prop_map(|value| Number::Float(value as f64)),
        ]
    }

    fn scalar() -> impl Strategy<Value = Scalar> {
        prop_oneof![
            any::<bool>().prop_map(Scalar::Bool),
            number().prop_map(Scalar::Number),
            (-2i64..2, 0u32..3)
                .prop_map(|(seconds, nanos)| { Scalar::Timestamp(Timestamp { seconds, nanos }) }),
            "[a-c]{0,2}".prop_map(Scalar::String),
            proptest::collection::vec(0u8..3, 0..3).prop_map(Scalar::Bytes),
        ]
    }

    proptest! {
        #[test]
        fn the_order_is_total(a in scalar(), b in scalar(), c in scalar()) {
            prop_assert_eq!(a.cmp(&b), b.cmp(&a).reverse());
            prop_assert_eq!(a == b, a.cmp(&b) == Ordering::Equal);
            let mut sorted = [a, b, c];
            sorted.sort();
            prop_assert!(sorted[0] <= sorted[1] && sorted[1] <= sorted[2]);
            prop_assert!(sorted[0] <= sorted[2]);
        }

        #[test]
        fn equal_values_have_equal_bytes_and_others_have_not(a in scalar(), b in scalar()) {
            prop_assert_eq!(a == b, a.to_bytes() == b.to_bytes());
        }
    }

    #[test]
    fn the_bytes_of_a_secondary_key_are_shown_as_its_value() {
        let shown = |scalar: Scalar| Scalar::show_bytes(&scalar.to_bytes()).unwrap();
        assert_eq!(shown(Scalar::Bool(true)), "true");
        assert_eq!(shown(Scalar::Number(Number::Integer(-7))), "-7");
        assert_eq!(shown(Scalar::Number(Number::Float(1.5))), "1.5");
        assert_eq!(shown(Scalar::Timestamp(Timestamp { seconds: 3, nanos: 4 })), "3.000000004");
        assert_eq!(shown(Scalar::String("ada".into())), "ada");
        assert_eq!(shown(Scalar::Bytes(vec![255])), "\\xff");
        assert_eq!(Scalar::show_bytes(b"\0value"), None);
    }

    #[test]
    fn integers_and_floats_compare_by_their_exact_values() {
        let integer = |value: i64| Number::Integer(value.into());
        assert!(integer(EXACT + 1) > Number::Float(EXACT as f64));
        assert_eq!(integer(0), Number::Float(-0.0));
        assert!(Number::Float(f64::NAN) < Number::Float(f64::NEG_INFINITY));
        assert!(Number::Float(f64::INFINITY) > Number::Integer(i128::MAX));
    }
}
