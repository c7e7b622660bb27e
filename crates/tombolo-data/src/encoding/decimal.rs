//! Decimal numbers with a fixed point. Their sums are exact, and so do not depend on their order.

use std::fmt;
use std::ops::{Add, Neg, Sub};

/// Number of digits after the point.
const DECIMAL_PLACES: usize = 36;

/// The number 1, in units of the last digit.
const SCALED_ONE: u128 = 10_u128.pow(DECIMAL_PLACES as u32);

/// A number with 36 decimal places. Sums saturate at about 10³⁸.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Decimal {
    /// The greatest integer that is not above the number.
    pub integer: i128,
    /// The rest, in units of the last digit. It is below 10³⁶.
    pub fraction: u128,
}

impl Decimal {
    /// Parses a number. Further places are cut off. `None` if it is no number, or too large.
    pub fn parse(text: &[u8]) -> Option<Decimal> {
        let text = str::from_utf8(text).ok()?;
        Decimal::parse_plain(text).or_else(|| Decimal::of_float(text.parse().ok()?))
    }

    fn parse_plain(text: &str) -> Option<Decimal> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        let (integer, fraction) = digits.split_once('.').unwrap_or((digits, "0"));
        integer.bytes().chain(fraction.bytes()).all(|it| it.is_ascii_digit()).then_some(())?;
        let fraction = &fraction[..fraction.len().min(DECIMAL_PLACES)];
        let unit = 10_u128.pow((DECIMAL_PLACES - fraction.len()) as u32);
        let fraction = fraction.parse::<u128>().ok()? * unit;
        let number = Decimal { integer: integer.parse().ok()?, fraction };
        Some(if digits.len() < text.len() { -number } else { number })
    }

    /// Returns the number with the shortest digits that identify `float`.
    pub fn of_float(float: f64) -> Option<Decimal> {
        let integer = float as i64;
        if integer as f64 == float {
            return Some(i128::from(integer).into());
        }
        Decimal::parse_plain(&float.to_string())
    }

    /// Returns the nearest floating-point number.
    pub fn to_float(self) -> f64 {
        match self.fraction {
            0 => self.integer as f64,
            _ => self.to_string().parse().expect("digits are a number"),
        }
    }

    /// Returns the number with these parts, whatever the size of `fraction`.
    pub(super) fn new(integer: i128, fraction: u128) -> Decimal {
        Decimal { integer, fraction: fraction.min(SCALED_ONE - 1) }
    }
}

impl From<i128> for Decimal {
    #[inline]
    fn from(integer: i128) -> Decimal {
        Decimal { integer, fraction: 0 }
    }
}

impl Add for Decimal {
    type Output = Decimal;

    #[inline]
    fn add(self, other: Decimal) -> Decimal {
        let integer = self.integer.saturating_add(other.integer);
        match self.fraction + other.fraction {
            fraction @ SCALED_ONE.. => {
                Decimal { integer: integer.saturating_add(1), fraction: fraction - SCALED_ONE }
            }
            fraction => Decimal { integer, fraction },
        }
    }
}

impl Neg for Decimal {
    type Output = Decimal;

    #[inline]
    fn neg(self) -> Decimal {
        match self.fraction {
            0 => self.integer.saturating_neg().into(),
            fraction => Decimal { integer: !self.integer, fraction: SCALED_ONE - fraction },
        }
    }
}

impl Sub for Decimal {
    type Output = Decimal;

    #[inline]
    fn sub(self, other: Decimal) -> Decimal {
        self + -other
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sign, Decimal { integer, fraction }) =
            if self.integer < 0 { ("-", -*self) } else { ("", *self) };
        let fraction = format!(".{fraction:0DECIMAL_PLACES$}");
        write!(f, "{sign}{integer}{}", fraction.trim_end_matches(['0', '.']))
    }
}

#[cfg(test)]
mod tests {
    use super::Decimal;

    fn number(text: &str) -> Decimal {
        Decimal::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn sums_and_differences_are_exact() {
        for (one, other, sum) in
            [("0.1", "0.2", "0.3"), ("-0.25", "-0.75", "-1"), ("1e2", "-100.5", "-0.5")]
        {
            assert_eq!((number(one) + number(other)).to_string(), sum);
            assert_eq!(number(sum) - number(other), number(one));
        }
    }

    #[test]
    fn a_float_comes_back_as_it_was() {
        for float in [0.1 + 0.2, -5.551115123125783e-17, 1e17, 9_223_372_036_854_775_808.0, 1e30] {
            assert_eq!(Decimal::of_float(float).unwrap().to_float(), float);
        }
        assert_eq!([1e39, f64::INFINITY, f64::NAN].map(Decimal::of_float), [None; 3]);
    }
}
