//! The numbers with which Redis computes INCRBYFLOAT.

use rustc_apfloat::ieee::X87DoubleExtended;
use rustc_apfloat::{Float, Round, Status};
use std::ops::{Add, Sub};

/// Maximum length of a number's text, as in Redis.
const MAX_TEXT_BYTES: usize = 5 * 1024 - 1;

/// Number of digits after the point to which a result is rounded.
const DECIMAL_PLACES: usize = 17;

/// A floating-point number with a significand of 64 bits: the `long double` of C on x86-64.
///
/// Redis adds these, and rounds the result to 17 decimal places. So 0.1 + 0.2 is 0.3. They are
/// computed in software, and are the same on every processor.
#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
pub struct LongDouble(X87DoubleExtended);

impl LongDouble {
    /// Parses a number, which may be a spelled-out infinity. `None` for NaN, and for a number that
    /// is too large or too close to 0.
    pub fn parse(text: &[u8]) -> Option<LongDouble> {
        let text = str::from_utf8(text).ok().filter(|text| text.len() <= MAX_TEXT_BYTES)?;
        // This leaves the syntax to the standard library, and its words for infinity too.
        let double = text.parse::<f64>().ok().filter(|it| !it.is_nan())?;
        if !text.contains(|letter: char| letter.is_ascii_digit()) {
            return Some(double.into());
        }
        let parsed = X87DoubleExtended::from_str_r(text, Round::NearestTiesToEven).ok()?;
        let is_lost = parsed.value.is_zero() && parsed.status.contains(Status::UNDERFLOW);
        (parsed.value.is_finite() && !is_lost).then_some(LongDouble(parsed.value))
    }

    /// Returns false for an infinity and for NaN.
    pub fn is_finite(self) -> bool {
        self.0.is_finite()
    }

    /// Returns the digits of a finite number, without an exponent and without zeros at the end of
    /// its fraction.
    pub fn digits(self) -> String {
        assert!(self.is_finite(), "only a finite number has digits");
        let bits = self.0.to_bits();
        let significand = u128::from(bits as u64);
        let exponent = (bits >> 64 & 0x7fff) as i32 - 16_383 - 63;
        let digits = match u32::try_from(-exponent) {
            Ok(shift @ 1..) => with_fraction(significand, shift),
            _ => doubled(significand, exponent.unsigned_abs()),
        };
        if self.0.is_negative() && digits != "0" { format!("-{digits}") } else { digits }
    }
}

/// Returns the digits of `significand` divided by 2 to the power of `shift`. A tie goes to even.
fn with_fraction(significand: u128, shift: u32) -> String {
    let one = 10_u128.pow(DECIMAL_PLACES as u32);
    // The product has 121 bits at most, so a longer shift gives 0 as well.
    let scaled = significand * one;
    let shift = shift.min(127);
    let rounded = (scaled + (1 << (shift - 1)) - 1 + (scaled >> shift & 1)) >> shift;
    let text = format!("{}.{:0DECIMAL_PLACES$}", rounded / one, rounded % one);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Returns the digits of `significand` times 2 to the power of `exponent`.
fn doubled(significand: u128, mut exponent: u32) -> String {
    const LIMB: u128 = 10_u128.pow(20);
    let mut limbs = vec![significand];
    while exponent > 0 {
        let step = exponent.min(60);
        exponent -= step;
        let mut carry = 0;
        for limb in &mut limbs {
            let wide = (*limb << step) + carry;
            *limb = wide % LIMB;
            carry = wide / LIMB;
        }
        limbs.extend(Some(carry).filter(|carry| *carry > 0));
    }
    let first = limbs.pop().unwrap_or_default().to_string();
    limbs.iter().rev().fold(first, |text, limb| text + &format!("{limb:020}"))
}

impl From<f64> for LongDouble {
    /// Returns the number that has the shortest digits of `double`, as a client would send them.
    fn from(double: f64) -> LongDouble {
        LongDouble(format!("{double:e}").parse().unwrap_or(X87DoubleExtended::NAN))
    }
}

impl Add for LongDouble {
    type Output = LongDouble;

    fn add(self, other: LongDouble) -> LongDouble {
        LongDouble((self.0 + other.0).value)
    }
}

impl Sub for LongDouble {
    type Output = LongDouble;

    fn sub(self, other: LongDouble) -> LongDouble {
        LongDouble((self.0 - other.0).value)
    }
}

#[cfg(test)]
mod tests {
    use super::LongDouble;

    /// The results are those of Redis 8.8 on x86-64.
    #[test]
    fn sums_have_the_digits_of_redis() {
        for (one, other, sum) in [
            ("0.1", "0.2", "0.3"),
            ("1000.1", "0.1", "1000.19999999999999996"),
            ("5.0e3", "-2e2", "4800"),
            ("1e20", "0.5", "100000000000000000000"),
            ("0", "-1e-30", "0"),
            ("-.5", "+0", "-0.5"),
        ] {
            let [one, other] = [one, other].map(|it| LongDouble::parse(it.as_bytes()).unwrap());
            assert_eq!((one + other).digits(), sum);
        }
        let large = LongDouble::parse(b"1e400").unwrap().digits();
        assert!(large.starts_with("100000000000000000002818") && large.ends_with("430221946880"));
    }

    #[test]
    fn only_numbers_in_the_range_are_parsed() {
        for text in ["", " 1", "1 ", "nan", "1e5000", "1e-5000", "1e", ".", "1e99999999999"] {
            assert_eq!(LongDouble::parse(text.as_bytes()), None, "{text}");
        }
        assert!(!LongDouble::parse(b"-Infinity").unwrap().is_finite());
    }
}
